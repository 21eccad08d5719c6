"""Starts programs, and waits for conditions. Relative paths start at the check's work folder."""

import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

SEALED = Path(__file__).resolve().parent.parent
TOOLS = SEALED / "tools.sh"
# Below those that the kernel gives to outgoing connections.
untried_ports = iter(range(24000, 32000))
running: list[subprocess.Popen[bytes]] = []


class Failure(Exception):
    pass


class Fatal(Exception):
    """Waiting longer would not help."""


def demand(condition: object, otherwise: str) -> None:
    if not condition:
        raise Failure(otherwise)


def attempt(*command: str | Path, stdin: str = "", user: str | None = None) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, input=stdin, user=user, capture_output=True, text=True, timeout=1800, check=False)


def run(*command: str | Path, stdin: str = "", user: str | None = None) -> str:
    done = attempt(*command, stdin=stdin, user=user)
    demand(
        done.returncode == 0,
        f"{' '.join(map(str, command))}: exit {done.returncode}: {done.stderr[-3000:]}{done.stdout[-3000:]}",
    )
    return done.stdout


def spawn(log: str, *command: str | Path, user: str | None = None, fds: Sequence[int] = ()) -> subprocess.Popen[bytes]:
    with open(f"{log}.log", "ab") as file:
        process = subprocess.Popen(command, user=user, stdin=subprocess.DEVNULL, stdout=file, stderr=file, pass_fds=fds)
    running.append(process)
    return process


def stop_all() -> None:
    for process in reversed(running):
        # Postgres takes its children with it on this signal.
        process.send_signal(3)
        try:
            process.wait(5)
        except subprocess.TimeoutExpired:
            process.kill()


def until[T](what: str, condition: Callable[[], T | None], seconds: float = 900) -> T:
    deadline, reason = time.monotonic() + seconds, ""
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except (Failure, OSError) as error:
            reason = f": {error}"
        time.sleep(1)
    raise Failure(f"waited {seconds} s for {what}{reason}")


def free_port() -> int:
    for port in untried_ports:
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port
    raise Fatal("no port is free")


def write(path: str | Path, text: str) -> None:
    file = Path(path)
    file.parent.mkdir(parents=True, exist_ok=True)
    file.touch(0o600)
    file.write_text(text)


def append(path: str, text: str) -> None:
    write(path, Path(path).read_text() + text)
