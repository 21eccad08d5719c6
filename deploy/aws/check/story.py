"""Creates a new stack by docs/how-to/aws.md, and breaks its parts one after another."""

import json
from concurrent.futures import ThreadPoolExecutor

import services
from account import (
    BALANCERS,
    BITCOIND,
    DATABASES,
    ELSEWHERE,
    SOURCES,
    WATCHTOWER,
    WATCHTOWER_PORT,
    Account,
    node_id,
    passed,
)
from cloud import (
    REGION,
    STACK,
    physical,
    resources,
    set_parameters,
    stack,
)
from machines import Machine, until
from restore import lose_a_withdrawal

RETAINED = ("KMS::Key", "S3::Bucket", "S3::BucketPolicy", "RDS::DBInstance", "SecretsManager::Secret")


def follows(account: Account, front: Machine) -> bool:
    listed = account.holdfast("front list") or {"fronts": []}
    return (f"fronts/{front.name}", "connected") in [(each["name"], each["state"]) for each in listed["fronts"]]


def answers(machine: Machine, port: int, path: str) -> bool:
    return machine.shell(f"curl --fail --silent http://127.0.0.1:{port}{path}", check=False).returncode == 0


def watches(signer: Machine) -> bool:
    metrics = signer.shell("curl --fail --silent http://127.0.0.1:9912/metrics").stdout.splitlines()
    return {"holdfast_signer_bitcoind_up 1", "holdfast_signer_watchtower_up 1"} <= set(metrics)


def reads(machine: Machine, secret: str) -> bool:
    done = machine.shell(f"aws --region {REGION} secretsmanager get-secret-value --secret-id {secret}", check=False)
    assert done.returncode == 0 or "AccessDenied" in done.stderr, done.stderr
    return done.returncode == 0


def roles(account: Account) -> tuple[Machine, Machine]:
    """The leader and the standby."""
    replicas = account.running["ReplicaGroup"]
    until("a replica leads", lambda: any(answers(each, 9737, "/leader") for each in replicas))
    [leader] = [each for each in replicas if answers(each, 9737, "/leader")]
    [standby] = [each for each in replicas if each is not leader]
    return leader, standby


def refuse_mistakes(account: Account) -> None:
    account.use(SOURCES, "new-packages")
    account.write_folder()
    for name, mistake, says in (
        ("signer.toml", "\n[daily_orders_sat]\nalice = 1\n", "could raise the daily allowance"),
        ("node.toml", "\n[events]\nkeep_weeks = 1\n", "keep_weeks"),
        ("front.toml", "\n[health]\n", "duplicate"),
    ):
        with account.edited(name, mistake):
            done = account.run(account.page.commands("--parameter-overrides Checksum="), check=False)
        assert done.returncode == 78 and says in done.stderr, done.stderr
    account.run("cp -al holdfast-setup/aws by-hand; rm by-hand/*.toml")
    assert "is a new stack" in account.run(f"deploy/aws/upload.sh {STACK} my-bucket by-hand", check=False).stderr
    assert not account.secrets() and not account.client("s3").list_objects_v2(Bucket="my-bucket")["KeyCount"]
    passed("upload.sh uploads neither wrong settings nor a new node without protections")


def create_the_stack(account: Account) -> None:
    account.run("cp holdfast-setup/authority/ca.key holdfast-setup/aws")
    account.follow("--disable-rollback")
    account.follow("holdfast init")
    checksum = account.run(f"deploy/aws/upload.sh {STACK} my-bucket holdfast-setup/aws").stdout.strip()
    assert checksum == stack().parameters["Checksum"], "the same settings would replace all instances"
    uploaded = account.client("s3").get_object(Bucket="my-bucket", Key=f"holdfast/{checksum}.tar")["Body"].read()
    template = stack().template_dict["Resources"]
    for name in ("SignerRole", "SignerProfile", "SignerPolicy", *(it for kind in RETAINED for it in resources(kind))):
        assert template[name]["DeletionPolicy"] == template[name]["UpdateReplacePolicy"] == "Retain", name
    ca_key = (account.shared / "holdfast-setup/authority/ca.key").read_text().splitlines()[1]
    assert ca_key.encode() not in uploaded
    assert ca_key not in "".join(account.secrets())
    passed("moto created the stack, and the CA's key was not uploaded")


def start_the_instances(account: Account) -> None:
    account.start_services()
    account.launch("Signer2", fails_with="has no seed.sealed")
    passed("the second signer creates no keys")
    first, second = account.launch("Signer1"), account.launch("Signer2")
    node = node_id(first)
    assert node_id(second) == node
    passed(f"both signers run as node {node}")

    # A new group starts its instances at once, so both find an empty database.
    with ThreadPoolExecutor() as pool:
        list(pool.map(account.launch, ["ReplicaGroup"] * 2))
    front = account.launch("FrontGroup")
    assert services.is_up(account.host, "PeerListener", front.address), (
        "the front signalled before the balancer used it"
    )


def log_in(account: Account) -> None:
    [front] = account.running["FrontGroup"]
    account.log_in()
    info = account.holdfast("info")
    assert (info["node_id"], info["alias"]) == (account.node_id, "my node"), info
    assert f"{BALANCERS['PeerBalancer']}:9735" in json.dumps(info), info
    assert account.holdfast("signer status")
    assert follows(account, front)
    assert account.operator.reaches(BALANCERS["PeerBalancer"], 9735)
    passed("one replica leads, one stands by, and the front and the operator reach the leader by one name")


def check_the_protections(account: Account) -> None:
    account.mine(1, account.follow("reserve address", on=account.running["Signer1"][0]).split()[-1])
    account.mine(1, account.holdfast("address")["address"])
    account.mine(100)
    until("the wallet has its coin", lambda: account.holdfast("balance")["onchain_spendable_sat"])
    monitor = "holdfast --config holdfast-setup/monitor.internal/monitor.toml"
    refused = account.run(f"{monitor} --json wallet send {ELSEWHERE} 40btc", check=False)
    assert refused.returncode == 77, refused
    account.confirm(account.holdfast(f"wallet send {ELSEWHERE} 40btc")["txid"])
    until("the doctor misses no protection", lambda: not account.missing_protections())
    findings = account.findings()
    assert "outage" not in findings.values(), findings
    passed(f"only an admin withdraws, and the doctor misses no protection: {findings}")


def install_the_monitor(account: Account) -> None:
    def health(job: str) -> list[str]:
        answer = account.operator.shell("curl --fail --silent http://127.0.0.1:9742/api/v1/targets").stdout
        return [each["health"] for each in json.loads(answer)["data"]["activeTargets"] if each["scrapePool"] == job]

    account.follow("monitor.internal/install.sh")
    until("the list of channels", (account.operator.disk / "var/lib/holdfast-monitor/channels.json").exists)
    until("the monitor reads both signers", lambda: health("holdfast-signer") == ["up", "up"])
    # moto's instances have other addresses than our containers, so they are found, but do not answer.
    until("the monitor finds both groups", lambda: (len(health("holdfast")), len(health("holdfast-front"))) == (3, 2))
    passed("the monitor exports the list of channels, and finds the instances")


def check_who_reaches_what(account: Account) -> None:
    leader, standby = roles(account)
    [first], [second] = account.running["Signer1"], account.running["Signer2"]
    [front] = account.running["FrontGroup"]
    database, guard = DATABASES.values()
    assert standby.reaches(database, 5432) and not standby.reaches(guard, 5432)
    for closed in ((database, 5432), (guard, 5432), (first.address, 9911), (BITCOIND, 8332), (leader.address, 9737)):
        assert not front.reaches(*closed), closed
    for secret in (physical("GuardPassword"), physical("NodeAdminPassword"), f"{STACK}/signer-1"):
        assert not reads(standby, secret), secret
    assert not reads(front, f"{STACK}/replica")
    passed("replicas cannot reach the guard, and fronts only the replicas")

    until("both signers watch the chain", lambda: watches(first) and watches(second))
    assert stack().output_map["Watchtower"].value == f"{WATCHTOWER}:{WATCHTOWER_PORT}"
    for machine in (standby, front):
        assert not machine.reaches(WATCHTOWER, WATCHTOWER_PORT) and not reads(machine, f"{STACK}/watchtower")
    passed("both signers are watchtowers, with a bitcoind and a login that replicas and fronts cannot use")


def change_the_passwords_and_the_leader(account: Account) -> None:
    leader, standby = replicas = roles(account)
    [first], [second] = account.running["Signer1"], account.running["Signer2"]
    [front] = account.running["FrontGroup"]
    for secret in ("NodePassword", "GuardPassword"):
        account.client("secretsmanager").put_secret_value(SecretId=physical(secret), SecretString=f"a:new\\'{secret}")
    for machine in (*replicas, first, second):
        machine.shell("systemctl is-active holdfast-password.timer; systemctl start holdfast-password.service")
        machine.shell("grep -q a:new /etc/holdfast/*password")
    standby.shell("systemctl restart holdfast-node")
    until("the standby logs in again", lambda: answers(standby, 9737, "/readyz"))
    assert answers(leader, 9737, "/leader") and node_id(second) == account.node_id
    passed("both databases have new passwords, and the leader has kept the lead")

    account.terminate(leader)
    until("the standby leads", lambda: answers(standby, 9737, "/leader"))
    until("the front follows it", lambda: follows(account, front))
    passed("the front follows the next leader")


def replace_the_signers(account: Account) -> None:
    [first], [second] = account.running["Signer1"], account.running["Signer2"]
    node = account.node_id
    database = DATABASES["NodeDatabase"]
    account.terminate(first)
    replacement = account.launch("Signer1")
    assert node_id(replacement) == node
    account.terminate(second)
    until("the leader uses the replacement", lambda: account.holdfast("invoice create 5sat tea"))
    passed("the first signer joins from an empty disk, and the leader finds its new address")

    s3, bucket = account.client("s3"), physical("SeedBucket")
    [version] = s3.list_object_versions(Bucket=bucket)["Versions"]
    sealed = s3.get_object(Bucket=bucket, Key=version["Key"])["Body"].read()
    s3.delete_object(Bucket=bucket, Key=version["Key"], VersionId=version["VersionId"])
    account.launch("Signer1", fails_with="already has the guard of a node")
    assert account.cloud.actions.count("kms:GenerateDataKey") == 1
    passed("even without the sealed seed, the first signer creates no second node")

    assert reads(replacement, physical("GuardAdminPassword")) and replacement.reaches(database, 5432)
    account.follow("NodeId=")
    assert not reads(replacement, physical("GuardAdminPassword")) and not replacement.reaches(database, 5432)
    replacement.shell("systemctl restart holdfast-signer")
    replacement.shell("systemctl is-active holdfast-custody-check.timer; systemctl restart holdfast-custody-check")
    assert node_id(replacement) == node
    passed("with NodeId, a signer still starts, and has lost the rights to set up a node")

    set_parameters(WatchtowerHost="", WatchtowerSecurityGroup="")
    account.client("secretsmanager").delete_secret(SecretId=f"{STACK}/watchtower", ForceDeleteWithoutRecovery=True)
    account.apply_firewalls()
    s3.put_object(Bucket=bucket, Key=version["Key"], Body=sealed)
    assert node_id(account.launch("Signer2", warns="a loss bound does not hold")) == node
    passed("a stack without the watchtower's parameters and secret still replaces a signer, which warns")


STEPS = (
    refuse_mistakes,
    create_the_stack,
    start_the_instances,
    log_in,
    check_the_protections,
    install_the_monitor,
    check_who_reaches_what,
    change_the_passwords_and_the_leader,
    lose_a_withdrawal,
    replace_the_signers,
)
