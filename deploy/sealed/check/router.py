"""A real DHCP server, in a network namespace of its own. QEMU's built-in one forgets its leases with each boot."""

import fcntl
import os
import re
import struct
from pathlib import Path

from system import run, spawn, until

TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x2, 0x1000


class Router:
    """Serves one machine, which plugs in through the file descriptor `cable`. It forwards nothing."""

    def __init__(self) -> None:
        options = f"""
            --no-daemon --conf-file=/dev/null --port=0 --no-ping --dhcp-leasefile={Path("leases").resolve()}
            --dhcp-range=192.0.2.10,192.0.2.99,1d --dhcp-sequential-ip --dhcp-option=option:router"""
        pid = str(spawn("router", "unshare", "--net", "/usr/sbin/dnsmasq", *options.split()).pid)
        until("the DHCP server", lambda: "IP range" in self.log(), 60)
        name = f"sealed{pid}"
        self.cable = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(self.cable, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
        run("ip", "link", "set", name, "netns", pid)
        settings = f"address add 192.0.2.1/24 dev {name}\nlink set {name} up\n"
        # Runs a command in the router's network.
        self.inside = ["nsenter", "--net", "--target", pid]
        run(*self.inside, "ip", "-batch", "-", stdin=settings)

    def log(self) -> str:
        return Path("router.log").read_text()

    def leases(self) -> list[str]:
        """The address of each lease that it has granted, oldest first."""
        return re.findall(r"DHCPACK\(\w+\) (\S+) ", self.log())
