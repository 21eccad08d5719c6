"""Delays each new TCP connection from the given network to an isolated host. Open connections stay fast.

It diverts the first packet of each connection to a tunnel device, and delivers it from there after the delay.
`Host::mend_network` ends the diversion.
"""

import fcntl
import os
import select
import struct
import subprocess
import sys
import time
from collections import deque

DEVICE = "slow0"
TUNSETIFF = 0x400454CA
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000


def main(delay: float, network: str) -> None:
    tunnel = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tunnel, TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), IFF_TUN | IFF_NO_PI))
    # Byte 33 has the flags of TCP. A connection begins with SYN and without ACK.
    divert = f"""
        echo 1 >/proc/sys/net/ipv4/conf/{DEVICE}/route_localnet
        for device in all {DEVICE}; do echo 0 >/proc/sys/net/ipv4/conf/$device/rp_filter; done
        ip link set {DEVICE} up
        tc qdisc add dev eth0 ingress
        tc filter add dev eth0 ingress protocol ip u32 match ip src {network} match ip protocol 6 0xff \\
            match u8 0x02 0x12 at 33 action mirred egress redirect dev {DEVICE}
    """
    subprocess.run(["sh", "-ec", divert], check=True)
    print("attached", flush=True)
    held: deque[tuple[float, bytes]] = deque()
    while True:
        wait = max(0.0, held[0][0] - time.monotonic()) if held else None
        if select.select([tunnel], [], [], wait)[0]:
            held.append((time.monotonic() + delay, os.read(tunnel, 2048)))
        while held and held[0][0] <= time.monotonic():
            os.write(tunnel, held.popleft()[1])


if __name__ == "__main__":
    main(float(sys.argv[1]), sys.argv[2])
