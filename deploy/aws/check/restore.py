"""Follows the page's restore of the node's database. moto records the commands, and this moves the data accordingly."""

import json

import services
from account import DATABASES, ELSEWHERE, Account, passed
from cloud import find_database_again, physical, resources, stack
from machines import until


def lose_a_withdrawal(account: Account) -> None:
    withdrawal = f"wallet send {ELSEWHERE} 1btc --idempotency-key after-the-backup"
    assert account.holdfast("invoice create 5sat before-the-backup")
    services.back_up(account.host, "NodeDatabase")
    txid = account.holdfast(withdrawal)["txid"]
    account.confirm(txid)
    restore_the_database(account)

    until("the doctor notices the lost commits", lambda: "database-behind" in account.findings())
    assert account.holdfast("database accept-loss --yes")["was_behind"]
    assert account.holdfast("recover --channel-backup channels.json --yes")
    assert account.holdfast(withdrawal)["txid"] == txid
    assert account.holdfast("database decide --rest --failed") is not None
    assert account.holdfast("invoice create 5sat restored")
    assert "before-the-backup" in str(account.holdfast("invoice list"))
    passed("the node notices the lost commits, does not pay the lost withdrawal twice, and works again")


def restore_the_database(account: Account) -> None:
    account.follow("sudo cp /var/lib/holdfast-monitor")
    assert json.loads((account.shared / "channels.json").read_text())["node_id"] == account.node_id

    # moto keeps the template's string, which its restore cannot compare with a number.
    damaged = stack().resource_map["NodeDatabase"]
    damaged.allocated_storage = damaged.max_allocated_storage = int(damaged.allocated_storage)
    name = physical("NodeDatabase")
    sizes = 'aws autoscaling describe-auto-scaling-groups --auto-scaling-group-names "$group" >>sizes\n'
    stop, restore, start = map(account.page.commands, ("--min-size 0", "--use-latest-restorable-time", "--min-size 3"))
    account.run(stop + restore + sizes + start)
    [stopped] = json.loads((account.shared / "sizes").read_text())["AutoScalingGroups"]
    assert stopped["AutoScalingGroupName"] == physical("ReplicaGroup") and not stopped["Instances"]
    groups = account.client("autoscaling").describe_auto_scaling_groups(
        AutoScalingGroupNames=[physical("ReplicaGroup")]
    )
    wanted = resources("AutoScaling::AutoScalingGroup")["ReplicaGroup"]["DesiredCapacity"]
    assert groups["AutoScalingGroups"][0]["DesiredCapacity"] == int(wanted)
    account.terminate(*account.running["ReplicaGroup"])

    [restored] = account.client("rds").describe_db_instances(DBInstanceIdentifier=name)["DBInstances"]
    assert [each["VpcSecurityGroupId"] for each in restored["VpcSecurityGroups"]] == [physical("NodeDatabaseFirewall")]
    assert restored["MultiAZ"] and restored["DeletionProtection"] and not restored["PubliclyAccessible"]
    assert account.network.names[restored["Endpoint"]["Address"]] == DATABASES["NodeDatabase"]
    find_database_again("NodeDatabase", name)
    services.restore(account.host, "NodeDatabase")
    account.launch("ReplicaGroup")
    passed("the restored database has the old host name, and a new replica uses it without an update")
