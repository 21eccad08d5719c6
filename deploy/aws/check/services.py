"""The services that moto only records, run from the stack's properties: security groups, RDS and load balancers."""

import re
import socket
from pathlib import Path

from cloud import SECRETS, Json, physical, resources, stack
from machines import Machine, run


def self_signed(folder: Path, name: str, subject: str) -> None:
    """Writes NAME-ca.pem, and NAME.pem with NAME.key for the alternative names in `subject`."""
    new = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "2"]
    ca, own = folder / f"{name}-ca", folder / name
    run(*new, "-subj", f"/CN={name} CA", "-keyout", f"{ca}.key", "-out", f"{ca}.pem", "-addext", "keyUsage=keyCertSign")
    run(
        *(*new, "-subj", f"/CN={name}", "-keyout", f"{own}.key", "-out", f"{own}.pem"),
        *("-CA", f"{ca}.pem", "-CAkey", f"{ca}.key"),
        *("-addext", f"subjectAltName={subject}", "-addext", "basicConstraints=CA:FALSE"),
    )


def firewall(members: dict[str, list[str]], aws: str) -> str:
    """The security groups as nftables rules. `members` has the addresses in each group, by its id."""

    def of(group: str) -> str:
        return "{ " + ", ".join(members[group]) + " }"

    def ports(rule: Json) -> str:
        return f"tcp dport {rule['FromPort']}-{rule['ToPort']} accept"

    inbound, outbound = [f"ip daddr {aws} accept"], []
    rules = list(resources("EC2::SecurityGroupIngress").values())
    for name, group in resources("EC2::SecurityGroup").items():
        rules += [rule | {"GroupId": physical(name)} for rule in group.get("SecurityGroupIngress", [])]
        if egress := group.get("SecurityGroupEgress"):
            # moto leaves None for AWS::NoValue.
            for rule in filter(None, egress):
                destination = rule.get("CidrIp") or of(rule["DestinationSecurityGroupId"])
                outbound.append(f"ip saddr {of(physical(name))} ip daddr {destination} {ports(rule)}")
            outbound.append(f"ip saddr {of(physical(name))} ip protocol tcp reject with tcp reset")
    for rule in rules:
        source = rule.get("CidrIp") or of(rule["SourceSecurityGroupId"])
        inbound.append(f"ip daddr {of(rule['GroupId'])} ip saddr {source} {ports(rule)}")
    inbound.append("ip protocol tcp reject with tcp reset")
    chains = [
        f"chain {hook} {{\ntype filter hook {hook} priority 0\nct state established,related accept\n{side} lo accept\n"
        + "\n".join(lines)
        + "\n}\n"
        for hook, side, lines in (("input", "iif", inbound), ("output", "oif", outbound))
    ]
    return f"flush ruleset\ntable ip groups {{\n{''.join(chains)}}}\n"


def database(host: Machine, name: str, address: str) -> None:
    """A Postgres that needs TLS, and whose administrator is no superuser, as on RDS."""
    properties = resources("RDS::DBInstance")[name]
    assert properties["MultiAZ"] is True
    host.network.name(stack().resource_map[name].address, address)
    reference = re.fullmatch(r"{{resolve:secretsmanager:(.*)}}", properties["MasterUserPassword"])
    assert reference, properties["MasterUserPassword"]
    password = SECRETS.get_secret_value(reference[1], None, None)["SecretString"]
    programs, data = f"/usr/lib/postgresql/{properties['EngineVersion']}/bin", f"/var/lib/postgresql/{name}"
    server = f"-h {data} -p {properties['Port']} -U rdsadmin -d postgres"
    host.shell(f"""
        runuser -u postgres -- {programs}/initdb --no-sync --encoding UTF8 --username rdsadmin {data}
        install -m 0600 -o postgres /shared/rds.key {data}/server.key
        install -m 0600 -o postgres /shared/rds.pem {data}/server.crt
        printf '%s\\n' 'local all,replication all trust' 'hostssl all all all scram-sha-256' >{data}/pg_hba.conf
        systemd-run --unit {name} --property KillSignal=SIGINT --property KillMode=mixed --uid postgres --service-type notify \
            {programs}/postgres -D {data} -k {data} -h {address} -p {properties["Port"]} -c ssl=on
        psql {server} -c "CREATE ROLE {properties["MasterUsername"]} LOGIN CREATEDB CREATEROLE PASSWORD '{password}'"
    """)


def back_up(host: Machine, name: str) -> None:
    data = f"/var/lib/postgresql/{name}"
    host.shell(
        f"runuser -u postgres -- pg_basebackup -h {data} -U rdsadmin --checkpoint fast --no-sync -D {data}.backup"
    )


def restore(host: Machine, name: str) -> None:
    """Ends the server, and starts one from the copy of `back_up` at the same address."""
    data = f"/var/lib/postgresql/{name}"
    host.shell(f"""
        command=$(xargs <{data}/postmaster.opts)
        systemctl stop {name}
        rm -r {data} && mv {data}.backup {data} && rm -f {data}/.s.PGSQL.*
        systemd-run --uid postgres --service-type notify $command
    """)


def balancers(host: Machine, addresses: dict[str, str], instances: dict[str, list[str]]) -> None:
    """HAProxy, with the listeners and health checks of the stack. `instances` has the addresses in each group."""
    text = "defaults\n mode tcp\n timeout connect 5s\n timeout client 350s\n timeout server 350s\n"
    at = {physical(name): address for name, address in addresses.items()}
    checks = {physical(name): each for name, each in resources("ElasticLoadBalancingV2::TargetGroup").items()}
    for name, listener in resources("ElasticLoadBalancingV2::Listener").items():
        address, targets = at[listener["LoadBalancerArn"]], listener["DefaultActions"][0]["TargetGroupArn"]
        check = checks[targets]
        text += f"listen {name}\n bind {address}:{listener['Port']}\n source {address}\n balance roundrobin\n"
        text += f" option httpchk GET {check['HealthCheckPath']}\n"
        text += f" default-server check port {check['HealthCheckPort']} inter {check['HealthCheckIntervalSeconds']}s"
        text += f" rise {check['HealthyThresholdCount']} fall {check['UnhealthyThresholdCount']}\n"
        for group, properties in resources("AutoScaling::AutoScalingGroup").items():
            assert properties["HealthCheckType"] == "EC2"
            if targets in properties["TargetGroupARNs"]:
                text += "".join(f" server {each} {each}:{check['Port']}\n" for each in instances[group])
    for name, address in addresses.items():
        host.network.name(stack().resource_map[name].dns_name, address)
    host.write("/etc/haproxy/haproxy.cfg", text + "global\n stats socket /haproxy.sock\n")
    host.shell("systemctl restart haproxy")


def is_up(host: Machine, listener: str, address: str) -> bool:
    with socket.socket(socket.AF_UNIX) as haproxy:
        haproxy.connect(str(host.disk / "haproxy.sock"))
        haproxy.sendall(b"show stat\n")
        rows = [line.split(",") for line in haproxy.makefile()]
    return any(row[:2] == [listener, address] and row[17] == "UP" for row in rows)
