"""An offline Electrum wallet for tests. Reads one JSON request on each line, and prints one JSON answer."""

import importlib
import json
import sys
from typing import Any

# Debian's package has no type information.
electrum: Any = importlib.import_module("electrum")


def answer(wallet: Any, command: str, argument: Any) -> Any:
    transaction = electrum.transaction
    if command == "descriptor":
        key = electrum.bip32.BIP32Node.from_xkey(wallet.get_master_public_key())
        return f"wpkh({key._replace(xtype='standard').to_xpub()}/<0;1>/*)"
    if command == "address":
        return wallet.get_receiving_addresses()[argument]
    if command == "add":
        wallet.adb.add_transaction(transaction.tx_from_any(argument))
        return str(sum(coin.value_sats() for coin in wallet.get_utxos()))
    if command == "pay":
        outputs = [transaction.PartialTxOutput.from_address_and_value(*output) for output in argument["outputs"]]
        coins = wallet.get_spendable_coins(None)
        return wallet.make_unsigned_transaction(coins=coins, outputs=outputs, fee=argument["fee"]).serialize()
    if command == "sign":
        return wallet.sign_transaction(transaction.tx_from_any(argument), None).serialize()
    raise ValueError(f"unknown command {command}")


def main(folder: str) -> None:
    electrum.constants.set_regtest()
    loop, stop, _ = electrum.util.create_and_start_event_loop()
    try:
        config = electrum.simple_config.SimpleConfig({"electrum_path": folder})
        wallet = electrum.wallet.create_new_wallet(path=f"{folder}/wallet", config=config)["wallet"]
        for line in sys.stdin:
            print(json.dumps(answer(wallet, *json.loads(line))), flush=True)
    finally:
        loop.call_soon_threadsafe(stop.set_result, 1)


if __name__ == "__main__":
    main(sys.argv[1])
