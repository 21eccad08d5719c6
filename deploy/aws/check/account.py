"""An account in moto: creates the stack as an operator does, and launches its instances as containers."""

# mypy: disable-error-code="import-untyped,import-not-found"
import base64
import json
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import boto3
import services
from cloud import (
    ADMINISTRATOR,
    REGION,
    SECRETS,
    STACK,
    Cloud,
    physical,
    resources,
    set_template,
    stack,
)
from machines import Machine, Network, Result, run, until
from page import STAND_INS, Page

AWS, BITCOIND, OPERATOR = "10.0.0.2", "10.0.0.3", "10.0.0.4"
WATCHTOWER, WATCHTOWER_PORT = "10.0.0.9", 18443
DATABASES = {"NodeDatabase": "10.0.0.5", "GuardDatabase": "10.0.0.6"}
BALANCERS = {"ReplicaBalancer": "10.0.0.7", "PeerBalancer": "10.0.0.8"}
INSTANCES = {
    "Signer1": ["10.0.1.1", "10.0.1.2", "10.0.1.3", "10.0.1.4"],
    "Signer2": ["10.0.2.1", "10.0.2.2", "10.0.2.3"],
    "ReplicaGroup": ["10.0.3.1", "10.0.3.2", "10.0.3.3"],
    "FrontGroup": ["10.0.4.1"],
}
PASSWORD, WATCHTOWER_PASSWORD = "only-for-regtest", "only-for-the-signers"
ELSEWHERE = "bcrt1qw508d6qejxtdg4y5r3zarvary0c5xw7kygt080"
SOURCES = Path(__file__).resolve().parents[3]
# What `holdfast init` writes for the stack, below the shared folder.
FOLDER = "holdfast-setup/aws"
# The doctor's findings that say that a protection is missing.
MISSING = {
    *("approvers-unset", "operator-roles", "pins-unset", "gateway-uncapped"),
    *("watchtower", "watchtower-down", "watchtower-reserve", "signer-confinement"),
}
# The boot scripts measure their deadlines with Bash's SECONDS, and inherit this function.
FAST_FORWARD = """
sleep() {{
  command sleep "$@"
  if [ "${{FUNCNAME[1]}}" = {caller} ] && journalctl --unit 'holdfast-*' | grep '{message}' >/dev/null; then
    SECONDS=$((SECONDS + 3600))
  fi
}}
export -f sleep
"""
# Route 53 remembers a missing name for 15 minutes, which /etc/hosts does not. So this shows each such lookup.
SHOW_MISSING_NAMES = """
curl() {
  local status=0
  command curl "$@" || status=$?
  [ $status != 6 ] || echo "DNS lacks ${*: -1}" >&2
  return $status
}
export -f curl
"""
STARTED = time.monotonic()


def passed(what: str) -> None:
    print(f"{time.monotonic() - STARTED:4.0f} s  ok: {what}")


def node_id(signer: Machine) -> str:
    checked = signer.shell("runuser -u holdfast-signer -- holdfast-signer check --json")
    return str(json.loads(checked.stdout)["node_id"])


def start_bitcoind(program: Path, folder: Path, address: str, port: int, user: str, password: str) -> list[str]:
    """Returns the command that calls it."""
    folder.mkdir()
    chain = ["-regtest", f"-datadir={folder}", f"-rpcport={port}", f"-rpcuser={user}", f"-rpcpassword={password}"]
    rpc = [f"-rpcbind={address}", "-rpcallowip=10.0.0.0/16"]
    peers = [f"-bind={address}", "-dnsseed=0", "-natpmp=0", "-listenonion=0"]
    subprocess.Popen([program, *chain, *rpc, *peers], stdout=subprocess.DEVNULL)
    return [str(program.with_name("bitcoin-cli")), *chain, f"-rpcconnect={address}", "-rpcwait"]


class Account:
    """An AWS account with a VPC, a bitcoind for the replicas, one for the signers, and the operator's machine."""

    page: Page
    host: Machine
    """The machine with the databases and the load balancers."""
    node_id: str

    def __init__(self, work: Path, root: Path, bitcoind: Path) -> None:
        self.shared = work / "shared"
        self.network = Network(work, root, [AWS, BITCOIND, WATCHTOWER])
        services.self_signed(self.shared, "aws", f"IP:{AWS},DNS:ec2.{REGION}.amazonaws.com")
        # The monitor's Prometheus ignores AWS_ENDPOINT_URL.
        self.network.name(f"ec2.{REGION}.amazonaws.com", AWS)
        services.self_signed(self.shared, "rds", f"DNS:*.aaaaaaaaaa.{REGION}.rds.amazonaws.com")
        self.cloud = Cloud(AWS, self.shared / "aws.pem", self.shared / "aws.key")
        self.groups: dict[str, list[str]] = {}
        self.unused = {name: list(addresses) for name, addresses in INSTANCES.items()}
        self.running: dict[str, list[Machine]] = {name: [] for name in INSTANCES}
        self.operator = self.machine("operator", [OPERATOR], ADMINISTRATOR)

        self.chain = start_bitcoind(bitcoind, work / "chain", BITCOIND, 8332, "holdfast", PASSWORD)
        tower = start_bitcoind(bitcoind, work / "tower", WATCHTOWER, WATCHTOWER_PORT, "tower", WATCHTOWER_PASSWORD)
        self.mine(1)
        run(*tower, "addnode", BITCOIND, "onetry")
        self.parameters = self.create_vpc()

    def mine(self, blocks: int, address: str = "") -> None:
        run(*self.chain, "generatetodescriptor", str(blocks), f"addr({address})" if address else "raw(51)")

    def confirm(self, txid: str) -> None:
        until("bitcoind has the transaction", lambda: txid in run(*self.chain, "getrawmempool").stdout)
        self.mine(1)

    def client(self, service: str) -> Any:
        session = boto3.Session(ADMINISTRATOR, "none", region_name=REGION)
        return session.client(service, endpoint_url=f"https://{AWS}", verify=str(self.shared / "aws-ca.pem"))

    def machine(self, name: str, addresses: list[str], role: str) -> Machine:
        environment = {
            "AWS_ENDPOINT_URL": f"https://{AWS}",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_ACCESS_KEY_ID": role,
            "AWS_SECRET_ACCESS_KEY": "none",
            "DEBIAN_FRONTEND": "noninteractive",
            "AWS_CA_BUNDLE": "/shared/aws-ca.pem",
            "SSL_CERT_FILE": "/shared/aws-ca.pem",
        }
        if role == ADMINISTRATOR:
            environment["AWS_DEFAULT_REGION"] = REGION
        machine = Machine(self.network, name, addresses, environment)
        # These variables replace the instance's role, which the page's commands keep under sudo.
        machine.write("/etc/sudoers.d/check", f'Defaults !fqdn, env_keep += "{" ".join(environment)}"\n')
        return machine

    def create_vpc(self) -> dict[str, str]:
        """Returns our values for the parameters for which the page has examples."""
        ec2 = self.client("ec2")
        vpc = ec2.create_vpc(CidrBlock="10.0.0.0/16")["Vpc"]["VpcId"]
        subnets = [
            ec2.create_subnet(VpcId=vpc, CidrBlock=f"10.0.{10 + at}.0/24", AvailabilityZone=REGION + zone)["Subnet"]
            for at, zone in enumerate("abab")
        ]
        private, public = (",".join(each["SubnetId"] for each in pair) for pair in (subnets[:2], subnets[2:]))
        for address in (OPERATOR, BITCOIND, WATCHTOWER):
            group = ec2.create_security_group(GroupName=address, Description=address, VpcId=vpc)["GroupId"]
            self.groups[group] = [address]
        operators, bitcoinds, towers = self.groups
        ec2.create_key_pair(KeyName="alice")
        (self.shared / "image").write_text(ec2.describe_images()["Images"][0]["ImageId"])
        self.client("s3").create_bucket(Bucket="my-bucket", CreateBucketConfiguration={"LocationConstraint": REGION})
        return {
            "Network": "regtest",
            "Vpc": vpc,
            "PrivateSubnets": private,
            "PublicSubnets": public,
            "OperatorSecurityGroup": operators,
            "BitcoindSecurityGroup": bitcoinds,
            "BitcoindHost": BITCOIND,
            "BitcoindPort": "8332",
            "WatchtowerSecurityGroup": towers,
            "WatchtowerHost": WATCHTOWER,
            "WatchtowerPort": str(WATCHTOWER_PORT),
        }

    def use(self, sources: Path, packages: str) -> None:
        """Gives the operator the page, the scripts and the packages of one release."""
        self.page = Page(sources)
        shutil.rmtree(self.shared / "deploy", ignore_errors=True)
        shutil.copytree(sources / "deploy/aws", self.shared / "deploy/aws")
        self.run(f"ln -sfn {packages} packages; dpkg --install packages/holdfast_*.deb")

    def write_folder(self) -> None:
        self.run(f"echo {PASSWORD} >bitcoind.password; echo tower:{WATCHTOWER_PASSWORD} >watchtower.login")
        self.run("sed s/signet/regtest/ deploy/aws/machines.toml >machines.toml")
        self.follow("holdfast init")
        self.follow("cp bitcoind.password")

    def log_in(self) -> None:
        """Sets up `holdfast` on the operator's machine."""
        [signer] = self.running["Signer1"]
        self.node_id = self.parameters["NodeId"] = node_id(signer)
        shutil.copy(signer.disk / "etc/holdfast/pins.toml", self.shared)
        self.follow("cp pins.toml")

    @contextmanager
    def edited(self, name: str, more: str) -> Iterator[None]:
        """Appends to a file in the stack's folder for a while."""
        file = self.shared / FOLDER / name
        before = file.read_text()
        file.write_text(before + more)
        yield
        file.write_text(before)

    def run(self, script: str, on: Machine | None = None, folder: str = "/shared", check: bool = True) -> Result:
        return (on or self.operator).shell(f"{STAND_INS}export HOME=/root; cd {folder}\n{script}", check)

    def follow(self, words: str, on: Machine | None = None, folder: str = "/shared") -> str:
        """Runs the page's block with these words, and returns its output."""
        output = self.run(self.page.commands(words), on, folder).stdout
        if (recorded := self.shared / "deployment").exists():
            self.deploy(recorded.read_text().splitlines())
            recorded.unlink()
        return output

    def deploy(self, arguments: list[str]) -> None:
        template = (self.shared / arguments[arguments.index("--template-file") + 1]).read_text()
        given = (each.split("=", 1) for each in arguments[arguments.index("--parameter-overrides") + 1 :])
        values = {key: self.parameters.get(key, value) for key, value in given}
        formation = self.client("cloudformation")
        if formation.list_stacks()["StackSummaries"]:
            set_template(template, values)
            self.apply_firewalls()
            return
        parameters = [{"ParameterKey": key, "ParameterValue": value} for key, value in values.items()]
        formation.create_stack(StackName=STACK, TemplateBody=template, Parameters=parameters)
        assert stack().status == "CREATE_COMPLETE", stack().status

    def start_services(self) -> None:
        for name, properties in resources("RDS::DBInstance").items():
            self.groups[properties["VPCSecurityGroups"][0]] = [DATABASES[name]]
        for name, properties in resources("ElasticLoadBalancingV2::LoadBalancer").items():
            self.groups[properties["SecurityGroups"][0]] = [BALANCERS[name]]
        for name, addresses in INSTANCES.items():
            self.groups.setdefault(self.launch_data(name)["SecurityGroupIds"][0], []).extend(addresses)
        self.apply_firewalls()
        host = self.host = self.machine("services", [*DATABASES.values(), *BALANCERS.values()], "Nobody")
        host.write("/etc/postgresql-common/createcluster.d/none.conf", "create_main_cluster = false\n")
        host.shell("apt-get install -qq --no-install-recommends postgresql haproxy")
        for name, address in DATABASES.items():
            services.database(host, name, address)
        services.balancers(host, BALANCERS, INSTANCES)
        listeners = {
            listener["DefaultActions"][0]["TargetGroupArn"]: name
            for name, listener in resources("ElasticLoadBalancingV2::Listener").items()
        }
        self.cloud.healthy = lambda group, instance: services.is_up(
            host, listeners[group], instance.removeprefix("ip-").replace("-", ".")
        )
        for record in resources("Route53::RecordSet").values():
            if record["Type"] == "CNAME":
                self.network.name(record["Name"], self.network.names[record["ResourceRecords"][0]])

    def apply_firewalls(self) -> None:
        self.network.firewall(services.firewall(self.groups, AWS))

    def launch_data(self, resource: str) -> Any:
        """From the template, because moto's own copy does not follow a change of parameters."""
        launched = resources("EC2::Instance") | resources("AutoScaling::AutoScalingGroup")
        templates = {physical(name): each for name, each in resources("EC2::LaunchTemplate").items()}
        return templates[launched[resource]["LaunchTemplate"]["LaunchTemplateId"]]["LaunchTemplateData"]

    def launch(self, resource: str, fails_with: str = "", warns: str = "", waits_in_vain: str = "") -> Machine:
        """Runs the resource's user data on an empty disk, with its role, and checks its signal.

        Once the program has logged `waits_in_vain`, the script's minutes of waiting for it pass at once.
        """
        data, address = self.launch_data(resource), self.unused[resource].pop(0)
        profiles = {physical(name): each for name, each in resources("IAM::InstanceProfile").items()}
        roles = profiles[data["IamInstanceProfile"]["Name"]]["Roles"]
        [role] = [name for name in resources("IAM::Role") if physical(name) in roles]
        machine = self.machine("ip-" + address.replace(".", "-"), [address], role)
        script = base64.b64decode(data["UserData"]).decode()
        assert len(script) <= 16384 and "${" not in script, script
        machine.write("/root/user-data", script)
        # A signer gets ready without its bitcoind, so only its second wait is in vain.
        caller = "await_watchtower" if resource.startswith("Signer") else "start"
        clock = FAST_FORWARD.format(caller=caller, message=waits_in_vain) if waits_in_vain else ""
        done = machine.shell(f"{SHOW_MISSING_NAMES}{clock}chmod +x /root/user-data; /root/user-data 2>&1", check=False)
        assert (done.returncode != 0) == bool(fails_with) and fails_with in done.stdout, done.stdout
        assert warns in done.stdout, done.stdout
        assert "DNS lacks http://signer-2." not in done.stdout, "the replicas would find no signer for 15 minutes"
        assert self.cloud.signals[machine.name] == (resource, "FAILURE" if fails_with else "SUCCESS"), done.stdout
        assert not [value for value in self.secrets() if value in done.stdout], "the console shows a secret"
        if fails_with:
            # Only a signer that has started has a seed.
            assert waits_in_vain or not (machine.disk / "var/lib/holdfast-signer/seed.sealed").exists()
            machine.power_off()
            return machine
        assert machine.shell("systemctl is-active holdfast-unfinished.timer", check=False).returncode != 0
        if record := resources("Route53::RecordSet").get(f"{resource}Name"):
            assert record["ResourceRecords"] == [stack().resource_map[resource].private_ip]
            self.network.name(record["Name"], address)
        self.running[resource].append(machine)
        return machine

    def instances(self) -> list[Machine]:
        return [machine for machines in self.running.values() for machine in machines]

    def terminate(self, *machines: Machine) -> None:
        for machine in reversed(machines):
            machine.power_off()
        self.running = {name: [it for it in each if it not in machines] for name, each in self.running.items()}

    def secrets(self) -> list[str]:
        """The values of all versions of all secrets."""
        return [version["secret_string"] for secret in SECRETS.secrets.values() for version in secret.versions.values()]

    def holdfast(self, command: str) -> Any:
        """The command's answer, or None."""
        done = self.run(f"holdfast --json {command}", check=False)
        if done.returncode != 0:
            print(done.stdout, done.stderr)
            return None
        return json.loads(done.stdout)

    def findings(self) -> dict[str, str]:
        """The severity of each finding of the doctor."""
        report = json.loads(self.run("holdfast --json doctor", check=False).stdout)
        return {each["check"]: each["severity"] for each in report["findings"]}

    def missing_protections(self) -> set[str]:
        # The doctor sees no settings of a part that is down.
        return set(self.findings()) & (MISSING | {"replica-down", "signer-down"})
