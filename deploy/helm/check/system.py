"""Runs commands and waits for conditions. Relative paths start at the check's work folder."""

import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path


class Failure(Exception):
    pass


def demand(condition: object, otherwise: str) -> None:
    if not condition:
        raise Failure(otherwise)


def run(*command: str | Path, stdin: str = "", user: str | None = None, code: int = 0) -> str:
    done = subprocess.run(command, input=stdin, user=user, capture_output=True, text=True, timeout=300, check=False)
    demand(
        done.returncode == code, f"{' '.join(map(str, command))}: exit {done.returncode}: {done.stderr}{done.stdout}"
    )
    return done.stdout


def spawn(log: str, *command: str | Path, user: str | None = None) -> subprocess.Popen[bytes]:
    """The process ends with the check at the latest, which is the first process of its PID namespace."""
    with open(f"logs/{log}.log", "ab") as file:
        return subprocess.Popen(command, user=user, stdin=subprocess.DEVNULL, stdout=file, stderr=file)


def log_of(name: str) -> str:
    return Path(f"logs/{name}.log").read_text()


def until[T](what: str, condition: Callable[[], T | None], seconds: float = 180) -> T:
    deadline, reason = time.monotonic() + seconds, ""
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except (Failure, OSError) as error:
            reason = f": {error}"
        time.sleep(0.5)
    raise Failure(f"waited {seconds} s for {what}{reason}")


def write(path: str | Path, text: str, owner: int = 0, mode: int = 0o600) -> None:
    file = Path(path)
    file.parent.mkdir(parents=True, exist_ok=True)
    file.touch(mode)
    file.write_text(text)
    os.chown(file, owner, -1)
