"""Reads the commands of docs/how-to/aws.md and deploy/aws/README.md, so that the check runs those and no others."""

import re
from pathlib import Path

# moto has no Debian images and cannot update this stack, and the check has no way to the certificates of RDS.
# Account.follow carries out the deployment that this records.
STAND_INS = """
aws() {
  case "$1 $2" in
    'cloudformation deploy') printf '%s\\n' "$@" >/shared/deployment ;;
    'ssm get-parameter') cat /shared/image ;;
    *) command aws "$@" ;;
  esac
}
curl() { cp /shared/rds-ca.pem "$2"; }
"""


class Page:
    def __init__(self, sources: Path) -> None:
        self.text = "".join((sources / page).read_text() for page in ("docs/how-to/aws.md", "deploy/aws/README.md"))

    def commands(self, words: str) -> str:
        """The one block of commands that contains these words."""
        blocks: list[str] = re.findall(r"```sh\n(.*?)```", self.text, re.DOTALL)
        found = [block for block in blocks if words in block]
        assert len(found) == 1, f"{len(found)} blocks of the page contain {words!r}"
        return found[0]
