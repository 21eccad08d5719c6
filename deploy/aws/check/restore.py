"""Follows the page's restore of the node's database. moto records the commands, and this moves the data accordingly."""

import json

import services
from account import DATABASES, Account, passed
from cloud import find_database_again, physical, resources, stack
from machines import until


def restore_the_database(account: Account) -> None:
    assert account.holdfast("invoice create 5sat before-the-backup")
    services.back_up(account.host, "NodeDatabase")
    assert account.holdfast("invoice create 5sat after-the-backup")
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


def accept_the_loss(account: Account) -> None:
    until("the doctor notices the lost commits", lambda: "database-behind" in account.findings())
    for command in (
        "database accept-loss --yes",
        "recover --channel-backup channels.json --yes",
        "database decide --rest --failed",
        "invoice create 5sat restored",
    ):
        assert account.holdfast(command) is not None, command
    assert "before-the-backup" in str(account.holdfast("invoice list"))
    passed("the node notices the lost commits, and works again after the steps of a restore")
