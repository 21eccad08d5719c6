"""Installs the examples, and lets one node pay the other through evictions, renewals and an upgrade. run.sh starts it."""

import json
import os
import random
import re
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

import control_plane
import network
import services
from container import UID, Container, unpack
from control_plane import CORE, NAMESPACE, ZONES, items, request
from kubelet import Kubelet, Pod
from network import INTERNET, LOAD_BALANCERS, Network
from operator_steps import (
    HELM,
    copy_example,
    describe,
    follow,
    hand_over,
    install,
    prepare_upgrade,
    values,
)
from system import Failure, demand, log_of, run, until, write

RELEASES = "us", "shop"
# If run.sh has provided an earlier release, "us" begins with it.
OLD, FIRST_HELM = ("old-", Path("old-helm")) if Path("old-helm").exists() else ("", HELM)
IMAGES = {"replicas": "holdfast-node", "fronts": "holdfast-front", "gateways": "holdfast-gateway"}
GROUPS = {(release, role): 2 for release in RELEASES for role in ("replica", "front", "gateway")}
GROUPS["us", "replica"] = 3
# The doctor's findings that say that a protection is missing, or that it cannot tell.
MISSING = {
    *("approvers-unset", "operator-roles", "pins-unset", "gateway-uncapped"),
    *("watchtower", "watchtower-down", "watchtower-reserve", "signer-confinement", "signer-down", "leader"),
}


class Scenario:
    def __init__(self, bitcoind: str, definitions: list[str]) -> None:
        Path("logs").mkdir()
        for archive in Path().glob("*archives/*"):
            unpack(archive, archive.parent.name.removesuffix("archives"))
        self.network = Network()
        control_plane.start()
        for file in definitions:
            run("kubectl", "create", "--filename", file)
        if not definitions:
            control_plane.define("cert-manager.io", "Certificate")
            control_plane.define("postgresql.cnpg.io", "Cluster")
        run("kubectl", "wait", "--for=condition=Established", "--all", "customresourcedefinitions")
        self.bitcoind = services.Bitcoind(self.network, bitcoind)
        self.shop = services.Shop(self.network)
        for number, release in enumerate(RELEASES, 1):
            describe(release, f"signer-{number}", shared_guard=release == "us")
            write(f"{release}/shop.secret", self.shop.secret)
            write(f"{release}/watchtower.login", f"holdfast:{self.bitcoind.password}")
        # The guard shares the server that the chart's Cluster describes, so its files get their contents later.
        for name in "guard.password", "guard-ca.pem":
            write(f"us/{name}", "none")
        for release in RELEASES:
            follow(release, "holdfast init")
        copy_example("us", "operators", FIRST_HELM)
        copy_example("shop", "secrets")
        run("helm", "install", "us", FIRST_HELM / "holdfast", *values("us"), *images(OLD))

        postgres = services.Postgres(self.network, items("clusters", "postgresql.cnpg.io/v1")[0])
        write("us/guard.password", postgres.create("holdfast_guard", "holdfast_signer"))
        write("us/guard-ca.pem", postgres.authority)
        follow("us", "holdfast init")
        self.signer = services.Signer(self.network, "us", 1, guard=postgres, prefix=OLD)
        for release, signer in ("us", self.signer), ("shop", services.Signer(self.network, "shop", 2)):
            self.bitcoind.mine(1, signer.reserve)
            write(f"{release}/pins.toml", signer.pins)
            hand_over(release, "operator-alice", f"{release}-alice")
            write(f"{release}-alice/cli/pins", signer.pins, UID)
        self.network.add_pod("till", {"app": "till"})

        write("us/bitcoind.password", self.bitcoind.password)
        follow("us", "secret generic bitcoind")
        for release in RELEASES:
            follow(release, "secret generic gateway-tls")
        for certificate in items("certificates", "cert-manager.io/v1"):
            services.fulfil(certificate)
        write("shop/postgres.password", postgres.create("shop", "shop"))
        write("shop/postgres-ca.pem", postgres.authority)
        follow("shop", "secret generic postgres")
        self.kubelet = Kubelet(self.network)
        self.kubelet.start()
        self.installation = threading.Thread(target=install, args=["shop"])
        self.installation.start()

    def all_pods_become_ready(self) -> None:
        for (release, role), count in GROUPS.items():
            self.wait_for(release, role, count)

    def the_pod_policy_refuses_a_pod_that_may_gain_privileges(self) -> None:
        spec = deepcopy(self.leader().spec)
        pod = {"metadata": {"name": "copy"}, "spec": spec}
        demand(request("POST", f"{CORE}/pods?dryRun=All", pod)[0] == 201, "the unchanged copy was refused")
        spec["containers"][0]["securityContext"]["allowPrivilegeEscalation"] = True
        status, answer = request("POST", f"{CORE}/pods?dryRun=All", pod)
        demand(status == 403 and 'violates PodSecurity "restricted' in answer["message"], f"{status} {answer}")

    def each_group_spreads_over_zones(self) -> None:
        for (release, role), count in GROUPS.items():
            zones = [ZONES[pod.spec["nodeName"]] for pod in self.kubelet.group(release, role)]
            demand(len(set(zones)) == count, f"the {role}s of {release} are in the zones {zones}")

    def a_payment_passes_through_the_load_balancer(self) -> None:
        for release in RELEASES:
            self.bitcoind.mine(1, self.cli(release, "address")["address"])
        self.bitcoind.mine(101)
        until("coins", lambda: all(self.cli(it, "balance")["onchain_spendable_sat"] for it in RELEASES))
        info = self.cli("us", "info")
        demand(info["alias"] == "my node", f"replicas.config has no effect: {info}")
        shop = f"{self.cli('shop', 'info')['node_id']}@{LOAD_BALANCERS['shop-peers']}:9735"
        self.cli("us", "channel", "open", shop, "1000000sat")
        until("the funding transaction", lambda: self.bitcoind.call("getrawmempool"))
        self.bitcoind.mine(6)
        until("the channel", lambda: all(self.cli(it, "channel", "list")["channels"][0]["usable"] for it in RELEASES))
        self.pay()

    def the_gateways_answer_a_token_and_deliver_a_webhook(self) -> None:
        for release in RELEASES:
            in_pod = self.kubelet.group(release, "gateway")[0].describe()
            token = replace(in_pod, args=["token", "new", "shop", "--role", "invoice"]).run().strip()
            write(f"{release}.curl", f'header = "Authorization: Bearer {token}"\n')
            info = self.ask_gateway(release)
            demand(info["identity_pubkey"] == self.cli(release, "info")["node_id"], f"a gateway answers {info}")

        def directions() -> set[str]:
            return {it["data"]["payment"]["direction"] for it in self.shop.events if it["type"] == "payment.succeeded"}

        until("the webhooks of the payer and the payee", lambda: len(directions()) == 2, 60)

    def helm_sees_the_installation_finish(self) -> None:
        self.installation.join()
        info = json.loads(run("helm", "status", "shop", "--output=json"))["info"]
        demand(info["status"] == "deployed" and "WARNING" not in info["notes"], f"helm says {info}")

    def the_gateways_serve_the_metrics_that_the_alerts_use(self) -> None:
        used = set(re.findall(r"holdfast_gateway_\w+", (HELM.parent / "monitoring/alerts.yml").read_text()))
        pods = self.kubelet.group("us", "gateway")
        pages = run("curl", "--fail", *[f"http://{pod.address}:9741/metrics" for pod in pods])
        served = set(re.findall(r"^\w+", pages, re.MULTILINE))
        demand(used and used <= served, f"the alerts use {used}, and the gateways serve {served}")

    def the_doctor_finds_no_missing_protection(self) -> None:
        def examine(release: str) -> str:
            # A single signer and a single bitcoind are risks, which give this exit code.
            found = {it["check"] for it in cli("till", release, "doctor", code=78)["findings"]}
            demand(not found & MISSING, f"the doctor of {release} finds {found}")
            return f"     {release} has only {', '.join(sorted(found))}"

        print(until("the doctor", lambda: "\n".join(map(examine, RELEASES)), 90))

    def an_evicted_leader_hands_over_and_the_budget_protects_the_others(self) -> None:
        leader = self.leader()
        standby = next(pod for pod in self.kubelet.group("us", "replica") if pod is not leader)
        until("the eviction of the leader", lambda: evict(leader) == 201)
        demand(evict(standby) == 429, "the budget allowed a second eviction")
        until("the leader to exit", lambda: not leader.is_alive())
        self.pay()
        self.wait_for("us", "replica", 3)

    def running_pods_use_renewed_certificates(self) -> None:
        for certificate in items("certificates", "cert-manager.io/v1"):
            services.fulfil(certificate)
        leader = self.leader()
        until(
            "the renewal", lambda: self.cli("us", "info") and "the certificate was renewed" in log_of(leader.name), 60
        )
        self.pay()

    def an_upgrade_replaces_every_pod_and_fails_no_payment_or_call(self) -> None:
        old = self.our_pods()
        self.signer.stop()
        self.signer.container.image = "holdfast-signer"
        self.signer.start()
        self.pay()
        prepare_upgrade("us", "upgraded")
        changes = [f"--set-literal={group}.podAnnotations.upgraded=yes" for group in ("fronts", "gateways")]
        placement = fixed_placement()
        run("helm", "upgrade", "us", HELM / "holdfast", "--reuse-values", "--dry-run=server")
        run("helm", "upgrade", "us", HELM / "holdfast", *values("us"), *images(), *changes)
        demand(fixed_placement() == placement, f"the upgrade has changed {placement} to {fixed_placement()}")
        deadline, durations = time.monotonic() + 600, []
        while any(pod.is_alive() for pod in old):
            demand(time.monotonic() < deadline, "the upgrade does not finish")
            durations.append(self.pay())
            self.ask_gateway("us")
        self.all_pods_become_ready()
        durations.append(self.pay())
        demand(self.cli("us", "info")["alias"] == "upgraded", "the leader has the old configuration")
        print(f"     {len(durations)} payments; the slowest took {max(durations):.1f} s")

    def without_a_signer_replicas_stay_reachable_and_are_neither_restarted_nor_evicted(self) -> None:
        self.wait_for("us", "replica", 3)
        replicas, leader = self.kubelet.group("us", "replica"), self.leader()
        self.signer.stop()
        until("no replica to be ready", lambda: not any(pod.is_ready for pod in replicas))
        liveness = leader.container["livenessProbe"]
        # The kubelet fails the check if a probe would restart a pod in this time.
        time.sleep(liveness["periodSeconds"] * (liveness["failureThreshold"] + 1))
        demand(len(network.ready_endpoints()["us-replicas"]) == 3, "replicas have left DNS")
        self.cli("us", "leader", "show")
        demand(evict(leader) == 429, "the budget allowed the eviction of the leader")
        self.signer.start()
        self.wait_for("us", "replica", 3)
        self.pay()

    def the_network_policies_allow_what_the_node_needs_and_no_more(self) -> None:
        demand(not network.refused(), f"the policies have dropped connections: {network.refused()}")
        self.network.add_pod("stranger", {})
        self.network.add_pod("prometheus", {}, "monitoring")
        replica, front = self.leader(), self.kubelet.group("us", "front")[0]
        gateway, other_gateway = self.kubelet.group("us", "gateway")
        targets = {
            "api": (replica.address, 9736),
            "status": (replica.address, 9737),
            "leader": (replica.address, 9738),
            "peers": (front.address, 9735),
            "front's metrics": (front.address, 9739),
            "gateway": (gateway.address, 9740),
            "gateway's metrics": (gateway.address, 9741),
            "webhook": services.WEBHOOK,
            "signer": (self.signer.address, 9911),
            "bitcoind": (services.BITCOIND, 18443),
            "postgres": (services.CLUSTER, 5432),
            "internet": (INTERNET, 9735),
        }
        unprotected = {"peers", "webhook", "signer", "bitcoind", "postgres", "internet"}
        expected = {
            next(pod.name for pod in self.kubelet.group("us", "replica") if pod is not replica): {
                "api",
                "signer",
                "bitcoind",
                "postgres",
            },
            self.kubelet.group("us", "front")[1].name: {"leader", "internet"},
            self.kubelet.group("shop", "front")[0].name: {"internet"},
            other_gateway.name: {"api", "webhook"},
            "shop": {"gateway", *unprotected},
            "till": {"api", *unprotected},
            "prometheus": {"status", "front's metrics", "gateway's metrics", *unprotected},
            "stranger": unprotected,
        }
        with ThreadPoolExecutor(len(targets)) as pool:
            for host, allowed in expected.items():
                attempts = {name: pool.submit(network.connects, host, *target) for name, target in targets.items()}
                reached = {name for name, attempt in attempts.items() if attempt.result()}
                demand(reached == allowed, f"{host} reaches {reached}, and should reach {allowed}")

    def an_operator_outside_finds_the_leader_through_forwarded_ports(self) -> None:
        self.network.add_host("laptop", "192.168.0.1")
        leader = self.leader()
        standby = next(pod for pod in self.kubelet.group("us", "replica") if pod is not leader)
        shown = cli("laptop", "us", "--endpoint", network.forward(standby.address, 9736), "leader", "show", code=69)[
            "leader"
        ]
        demand(shown == f"kubernetes/{leader.name}", f"the standby names {shown}, but {leader.name} leads")
        endpoint = f"--endpoint={network.forward(leader.address, 9736)}"
        cli("laptop", "us", "invoice", "create", "10sat", "tea", endpoint)
        cli("laptop", "us", "doctor", endpoint, code=78)

    def uninstalling_keeps_the_database(self) -> None:
        pods = self.our_pods()
        run("helm", "uninstall", "us")
        demand(items("clusters", "postgresql.cnpg.io/v1"), "helm has deleted the Cluster")
        until("the pods to exit", lambda: not any(pod.is_alive() for pod in pods))

    def wait_for(self, release: str, role: str, count: int) -> None:
        until(
            f"{count} ready {role}s of {release}",
            lambda: sum(it.is_ready for it in self.kubelet.group(release, role)) == count,
        )

    def our_pods(self) -> list[Pod]:
        return [pod for role in ("replica", "front", "gateway") for pod in self.kubelet.group("us", role)]

    def ask_gateway(self, release: str) -> Any:
        """Like a Service, picks one ready pod, and tries no other."""
        address = random.choice(network.ready_endpoints()[f"{release}-gateways"])
        service = f"{release}-gateways.{NAMESPACE}.svc"
        curl = [
            "curl",
            "--fail-with-body",
            "--config",
            f"{release}.curl",
            "--cacert",
            f"{release}/holdfast-setup/kubernetes/gateway-files/tls.cert",
        ]
        target = ["--resolve", f"{service}:9740:{address}", f"https://{service}:9740/v1/getinfo"]
        return json.loads(run("ip", "netns", "exec", "shop", *curl, *target))

    def leader(self) -> Pod:
        return until(
            "a leader",
            lambda: next((it for it in self.kubelet.group("us", "replica") if it.answers(9737, "/leader")), None),
        )

    def pay(self) -> float:
        invoice, start = self.cli("shop", "invoice", "create", "10sat", "tea")["invoice"], time.monotonic()
        payment = self.cli("us", "pay", invoice)
        demand(payment["status"] == "succeeded", f"a payment failed: {payment}")
        return time.monotonic() - start

    def cli(self, release: str, *args: str) -> Any:
        return cli("till", release, *args)


def cli(host: str, release: str, *args: str, code: int = 0) -> Any:
    """Runs the `holdfast` of the node's image, with an operator's folder from `init`."""
    command = ["holdfast", "--json", "--config", "/alice/cli.toml", *args]
    return json.loads(Container("holdfast-node", host, command, read_only={"/alice": f"{release}-alice"}).run(code))


def images(prefix: str = "") -> list[str]:
    return [f"--set={group}.image=registry.example/{prefix}{image}:1" for group, image in IMAGES.items()]


def fixed_placement() -> tuple[Any, Any]:
    """Another scheme would replace the load balancer, and a new demand could keep Postgres from its disks."""
    peers = next(it["metadata"] for it in items("services") if it["metadata"]["name"] == "us-peers")
    apart = items("clusters", "postgresql.cnpg.io/v1")[0]["spec"]["affinity"].get("additionalPodAntiAffinity", {})
    return peers["annotations"], apart.get("requiredDuringSchedulingIgnoredDuringExecution")


def evict(pod: Pod) -> int:
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}}
    return request("POST", f"{CORE}/pods/{pod.name}/eviction", eviction)[0]


def abort(error: BaseException | None) -> None:
    print(f"FAIL {error}" if isinstance(error, Failure) else "".join(traceback.format_exception(error)), flush=True)
    os._exit(1)


def main() -> None:
    threading.excepthook = lambda it: abort(it.exc_value)
    sys.excepthook = lambda _kind, error, _trace: abort(error)
    scenario = Scenario(sys.argv[1], sys.argv[2:])
    print("ok   the chart installs, and the signers run confined", flush=True)
    for step in (
        scenario.all_pods_become_ready,
        scenario.the_pod_policy_refuses_a_pod_that_may_gain_privileges,
        scenario.each_group_spreads_over_zones,
        scenario.a_payment_passes_through_the_load_balancer,
        scenario.the_gateways_answer_a_token_and_deliver_a_webhook,
        scenario.helm_sees_the_installation_finish,
        scenario.an_upgrade_replaces_every_pod_and_fails_no_payment_or_call,
        scenario.the_gateways_serve_the_metrics_that_the_alerts_use,
        scenario.the_doctor_finds_no_missing_protection,
        scenario.an_evicted_leader_hands_over_and_the_budget_protects_the_others,
        scenario.running_pods_use_renewed_certificates,
        scenario.without_a_signer_replicas_stay_reachable_and_are_neither_restarted_nor_evicted,
        scenario.the_network_policies_allow_what_the_node_needs_and_no_more,
        scenario.an_operator_outside_finds_the_leader_through_forwarded_ports,
        scenario.uninstalling_keeps_the_database,
    ):
        step()
        print(f"ok   {step.__name__.replace('_', ' ')}", flush=True)


if __name__ == "__main__":
    main()
