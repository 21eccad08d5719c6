"""What an operator does on their own computer by docs/how-to/kubernetes.md, in a folder named after the release."""

import re
import shutil
from pathlib import Path

from container import UID
from control_plane import NAMESPACE
from system import demand, run, write

HELM = Path(__file__).resolve().parent.parent
PAGES = (HELM.parent.parent / "docs/how-to/kubernetes.md", HELM / "README.md")


def describe(release: str, signer: str, shared_guard: bool) -> None:
    """Fills the example's description with our names, and turns on the settings that it has in comments."""
    paragraphs = (HELM / "examples/machines.toml").read_text().split("\n\n")
    text = "\n\n".join(it for it in paragraphs if shared_guard or "[signer.guard]" not in it)
    text = re.sub(r"(?m)^# (?=\[|\w+ = )", "", text)
    names = {
        "signet": "regtest",
        "ln": release,
        "default": NAMESPACE,
        "signer-1.example": f"{signer}.example",
        "tower.example:38332": "chain.example:18443",
        "guard.example": "db.example",
    }
    for example, ours in names.items():
        text = text.replace(f'"{example}"', f'"{ours}"')
    write(f"{release}/machines.toml", text)


def block(language: str, words: str) -> str:
    """Returns the pages' one block in this language that contains these words."""
    text = "".join(page.read_text() for page in PAGES)
    blocks: list[str] = [it for it in re.findall(rf"(?s)```{language}\n(.*?)```", text) if words in it]
    demand(len(blocks) == 1, f"{len(blocks)} blocks of the pages contain {words!r}")
    return blocks[0]


def follow(release: str, words: str) -> None:
    """Runs a block of the page's commands. Our releases share a namespace, so the gateways' Secrets get their names."""
    commands = re.sub(r"\bln\b", release, block("sh", words)).replace("generic gateway-", f"generic {release}-gateway-")
    run("env", "--chdir", release, "bash", "-euo", "pipefail", "-c", commands)


def copy_example(release: str, example: str, helm: Path = HELM) -> None:
    """Writes values.yaml from this example and that for gateways. Both end with the key `networkPolicy`."""
    key = "networkPolicy:\n"
    first, second = ((helm / f"examples/{it}.yaml").read_text().split(key) for it in (example, "gateways"))
    text = first[0] + second[0] + key + first[1] + second[1]
    write(f"{release}/values.yaml", text.replace("Secret: gateway-", f"Secret: {release}-gateway-"))


def install(release: str) -> None:
    """Installs the chart with the page's command, which returns when all pods are available."""
    shutil.copytree(HELM / "holdfast", f"{release}/deploy/helm/holdfast")
    follow(release, "helm upgrade --install")


def values(release: str) -> list[str]:
    """Returns Helm's options for the operator's own values, and for those from `init`."""
    return [f"--values={release}/values.yaml", f"--values={release}/holdfast-setup/kubernetes/values.json"]


def prepare_upgrade(release: str, alias: str) -> None:
    """Changes the alias."""
    write(f"{release}/machines.toml", Path(release, "machines.toml").read_text().replace("my node", alias))
    follow(release, "holdfast init")


def hand_over(release: str, folder: str, copy: str) -> None:
    """Copies one of the folders from `init` for the user of the images."""
    shutil.copytree(f"{release}/holdfast-setup/{folder}", copy)
    run("chown", "--recursive", str(UID), copy)
