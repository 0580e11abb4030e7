"""Lists the names of metrics, findings and alerts."""

import re
import time
import urllib.request
from pathlib import Path

from support import PATIENCE_S, run


def metrics(binary, address, http_address, source):
    """Returns a line for each metric in the source of the release. Those that every node shows have their type and labels."""
    for words in ("init --replicas 1", "kv put a 1", "kv get a", "kv scan"):
        assert run(binary, address, words, None) == 0, words
    time.sleep(10)  # Long enough for all gauges.
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{http_address}/metrics", timeout=PATIENCE_S) as response:
        page = response.read().decode()
    lines = {name: [name] for name in re.findall(r'"(meridian_\w+)"', source)}
    for name, kind in re.findall(r"^# TYPE (\w+) (\w+)$", page, re.MULTILINE):
        series = re.findall(rf"^{name}(?:_count)?\{{(.*)\}}", page, re.MULTILINE)
        lines[name] = [name, kind, *sorted(set(re.findall(r'(\w+)="', " ".join(series))))]
    return "".join(" ".join(words) + "\n" for _, words in sorted(lines.items()))


def list_names(checkout: Path, to: Path) -> None:
    """Writes the kinds of findings and the names of alerts, a line each."""
    findings = re.findall(r"^\| \[`(\w+)`\]", (checkout / "docs/operate/findings.md").read_text(), re.MULTILINE)
    alerts = re.findall(r"- alert: (\w+)", (checkout / "deploy/monitoring/alerts.yaml").read_text())
    for file, names in (("findings.txt", findings), ("alerts.txt", alerts)):
        (to / file).write_text("".join(f"{name}\n" for name in sorted(set(names))))
