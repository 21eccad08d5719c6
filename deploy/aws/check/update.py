"""Updates the stack by the page, and completes that or rolls it back."""

from account import Account
from cloud import set_template, stack

UPDATE = "--parameter-overrides Checksum="


class Update:
    """Does what CloudFormation does with the instances: the old ones run until the update is complete."""

    def __init__(self, account: Account) -> None:
        self.account = account
        self.template = stack().template
        self.parameters = dict(stack().resource_map.input_parameters)
        self.names = dict(account.network.names)
        self.old = account.instances()
        account.follow(UPDATE)

    def roll_back(self) -> None:
        set_template(self.template, self.parameters)
        self.account.apply_firewalls()
        for name, address in self.names.items():
            self.account.network.name(name, address)
        self.account.terminate(*(each for each in self.account.instances() if each not in self.old))

    def complete(self) -> None:
        self.account.terminate(*self.old)
