"""Turns the results into tables and charts. A text replaces what stands between `<!--NAME-->` and `<!--/NAME-->`."""

import re
from collections.abc import Callable
from pathlib import Path

from figures.charts import Panel, bars
from figures.programs import ROOT, Failure
from figures.steps import SEPARATE, SEPARATE_WAYS, SHORT_RANGE_WAYS, SHORT_RANGES, Json

NAMES = {
    "meridian": "Meridian, Rust library",
    "meridian-unary": "Meridian, plain gRPC",
    "meridian-etcd": "Meridian, etcd's port",
    "etcd": "etcd, plain gRPC",
    "valkey-pipelined": "Valkey, pipelined",
    "valkey": "Valkey, not pipelined",
}
WITH_RANGES = ("meridian", "meridian-unary", "meridian-etcd", "etcd")
LANGUAGES = {"go": "Go", "java": "Java, futures", "python": "Python, asyncio", "typescript": "TypeScript"}
FAULTS = {"kill": "Killed, zones", "kill-regions": "Killed, regions", "freeze": "Frozen, zones"}
Row = list[str]


def number(value: float | None, digits: int = 2) -> str:
    """Rounds to significant digits. `None` is something that did not happen in time."""
    if value is None:
        return "never"
    rounded = float(f"{value:.{digits}g}")
    return f"{rounded:,.0f}" if rounded >= 10 ** (digits - 1) else f"{rounded:#.{digits}g}"


def rate(value: float) -> str:
    return number(value, 3)


def table(head: Row, rows: list[Row]) -> str:
    lines = [f"| {' | '.join(row)} |" for row in (head, *rows)]
    lines.insert(1, "|---" + "|--:" * (len(head) - 1) + "|")
    return "\n".join(lines)


def rates_of(found: Json, *workloads: str) -> Row:
    return [rate(found[workload]["per_second"]) if workload in found else "–" for workload in workloads]


def setting(known: Json) -> str:
    releases = f"Meridian {known['meridian']} (`cargo build --release`), etcd {known['etcd']}, Valkey {known['valkey']}"
    return f"{releases}. All servers and clients share {known['cores']} cores: {known['processor']}."


def facts(results: Json) -> str:
    text = setting(results["facts"])
    own = results["throughput"]["facts"]
    if own != results["facts"]:
        text += "\n\nThe first chart, its table, the rates of scans and those of partitions are from another run:\n"
        text += setting(own)
    return text


def headline(results: Json) -> str:
    step = results["throughput"]
    ways = ("meridian", "meridian-unary", "etcd", "valkey-pipelined")
    workloads = ("put", "get", "transfer")
    rows = [[NAMES[way], *rates_of(step["rates"][way], *workloads)] for way in ways]
    rows.insert(1, [f"{NAMES['meridian']}, 10 partitions", *rates_of(step["partitions"]["10"], *workloads)])
    for way in ("meridian", "etcd", "valkey"):
        rows.append([f"{NAMES[way]}, separate clients", *rates_of(step["separate"][way], *SEPARATE[:2]), "–"])
    return f"{table(['store and client', 'puts/s', 'gets/s', 'transactions/s'], rows)}\n\n{setting(step['facts'])}"


def separate_clients(results: Json) -> str:
    step = results["throughput"]
    parts = []
    for title, figure, digits in (("per second", "per_second", 3), ("CPU of the servers, µs", "servers_cpu_us", 2)):
        rows = []
        for way in SEPARATE_WAYS:
            found = {name: number(each[figure], digits) for name, each in step["separate"][way].items()}
            rows.append([NAMES[way], *(found.get(name, "–") for name in SEPARATE)])
        rows.append(["the floor", "–", "–", number(step["floor"][figure], digits), "–"])
        parts.append(table([title, "put", "get", "`lease` get", "eventual get"], rows))
    return "\n\n".join([*parts, setting(step["facts"])])


def costs(results: Json) -> str:
    found = {NAMES[way]: results["throughput"]["rates"][way] for way in NAMES}
    found["Meridian, library with TLS"] = results["throughput"]["tls"]["meridian"]
    rows = []
    for name, each in found.items():
        micros = [number(each[workload]["servers_cpu_us"]) for workload in ("put", "get")]
        rows.append([name, *rates_of(each, "get-eventual"), number(each["one-put"]["p50_ms"]), *micros])
    return table(["store and client", "eventual gets/s", "lone put, ms", "CPU per put, µs", "per get, µs"], rows)


def libraries(results: Json) -> str:
    found = results["libraries"]
    rows = [[name, rate(found[language]["put"]), rate(found[language]["get"])] for language, name in LANGUAGES.items()]
    return table(["library", "puts/s", "linearizable gets/s"], rows)


def etcd_client(results: Json) -> str:
    names = ("put", "transact", "get", "pages", "event p99 ms")
    found = results["etcd-client"]
    rows = [[store, *(rate(found[store.lower()][name]) for name in names)] for store in ("Meridian", "etcd")]
    return table(["store", "puts/s", "transactions/s", "gets/s", "pages/s", "event, ms"], rows)


def ranges(results: Json) -> str:
    workloads = ("scan-1000", "scan-100000")
    rows = [[NAMES[way], *rates_of(results["throughput"]["rates"][way], *workloads)] for way in WITH_RANGES]
    return table(["rows per second in scans of", "1,000 rows", "100,000 rows"], rows)


def short_ranges(results: Json) -> str:
    if "short-ranges" not in results:
        return "No figures of a release build are published."
    step = results["short-ranges"]
    columns = ["get", "scan of 10 rows", "rank", "near page", "far page"]
    parts = []
    for title, figure in (("CPU of the servers, µs", "servers_cpu_us"), ("per second", "per_second")):
        rows = []
        for way in SHORT_RANGE_WAYS:
            rows.append([NAMES[way], *(number(step["rates"][way][name][figure]) for name in SHORT_RANGES)])
        parts.append(table([title, *columns], rows))
    return "\n\n".join([*parts, setting(step["facts"])])


def beside_scans(results: Json) -> str:
    found = results["memory"]["beside scans"]
    rows = []
    for name, way in (("Meridian", "Meridian, library"), ("etcd", "etcd")):
        rows.append([name, *(number(float(found[way][column])) for column in ("p99 ms", "p99 ms beside"))])
    return table(["p99 of puts, ms", "alone", "beside a scan"], rows)


def partitions(results: Json) -> str:
    workloads = ("put", "get", "transfer", "scan-1000")
    several = results["throughput"]["partitions"]
    rows = [
        ["Meridian, 1 partition", *rates_of(results["throughput"]["rates"]["meridian"], *workloads)],
        *([f"Meridian, {count} partitions", *rates_of(found, *workloads)] for count, found in several.items()),
        ["etcd", *rates_of(results["throughput"]["rates"]["etcd"], *workloads)],
    ]
    return table(["per second", "puts", "gets", "transactions", "scanned rows"], rows)


def memory(results: Json) -> str:
    names = {"Meridian": "Meridian", "Meridian-etcd": "Meridian, etcd's port", "etcd": "etcd", "Valkey": "Valkey"}
    columns = ("resident bytes", "not backed by a file", "at most while all rows are written again, to that at rest")
    rows = [[name, *(results["memory"]["rows"][key][column] for column in columns)] for key, name in names.items()]
    return table(["store", "resident bytes", "without mapped files", "peak while overwritten, times"], rows)


def starts(results: Json) -> str:
    columns = ("rows MiB", "files MiB", "read MiB", "running MiB", "peak MiB", "CPU s")
    rows = []
    for count, found in results["large"]["starts"].items():
        for state, each in found.items():
            figures = [number(each[column], 2 if column.endswith(" s") else 3) for column in columns]
            rows.append([f"{int(count) / 1e6:g} million, {state}", *figures])
    head = ["rows loaded, and state", "rows, MiB", "files", "read", "memory before", "peak", "CPU, s"]
    known = results["large"]["facts"]
    return f"{table(head, rows)}\n\nThis section is of Meridian {known['meridian']} and Valkey {known['valkey']}."


def large_memory(results: Json) -> str:
    columns = ("in order", "at random", "a tenth is left", "only that tenth")
    found = results["large"]["memory"]
    rows = [[name, *(number(each[column], 3) for column in columns)] for name, each in found.items()]
    return table(["store, bytes of a row", "loaded in order", "at random", "a tenth is left", "that tenth anew"], rows)


def network_rows(results: Json) -> Json:
    return {**results["failover"], **results["links"], **results["freeze-and-transfers"]}


def failed_puts(results: Json) -> str:
    names = {"meridian": "Meridian, Rust library", "meridian-etcd": "Meridian, etcd's port", "etcd": "etcd"}
    faults = [network_rows(results)[row] for row in FAULTS]
    rows = [[name, *(f"{fault[key]['failed per round']:.0f}" for fault in faults)] for key, name in names.items()]
    return table(["failed puts per failover", "killed, zones", "killed, regions", "frozen, zones"], rows)


def regions(results: Json) -> str:
    found = results["regions"]["latency"]
    calls = [("meridian", call) for call in ("put", "linearizable", "lease", "bounded=1s", "session", "eventual")]
    calls += [("etcd", call) for call in ("put", "linearizable", "eventual")]
    rows = []
    for store, call in calls:
        name = "put" if call == "put" else f"`{call}` get"
        times = [f"{found[store][f'{call} from {region} ms']:.1f}" for region in "ABC"]
        rows.append([f"etcd, {name}" if store == "etcd" else name, *times])
    return table(["median, ms", "from A", "from B", "from C"], rows)


def links(results: Json) -> str:
    lines = [
        ("puts over 10 Mbit/s, MB/s", "10-mbit", "MB/s"),
        ("puts over 100 Mbit/s, MB/s", "100-mbit", "MB/s"),
        ("puts with 2 % packet loss, MB/s", "loss", "MB/s"),
        ("snapshot for a follower, MB/s", "snapshot", "MB/s"),
        ("load, MB/s", "transfers", "load MB/s"),
        ("scan, MB/s", "transfers", "scan MB/s"),
        ("backup, MB/s", "transfers", "backup MB/s"),
        ("get with round trips of 300 ms, s", "300-ms", "median s"),
        ("put with syncs of 700 ms, s", "slow-syncs", "median s"),
        ("leader's disk hangs, s", "hung-disk", "each site writes s"),
        ("one link is down, s", "cut-link", "each site writes s"),
    ]
    rows = []
    for name, row, figure in lines:
        found = network_rows(results)[row]
        tcp = number(found["plain TCP"]["MB/s"]) if "plain TCP" in found else "–"
        rows.append([name, number(found["meridian"][figure]), number(found["etcd"][figure]), tcp])
    text = table(["case", "Meridian", "etcd", "plain TCP"], rows)
    known = results["freeze-and-transfers"]["facts"]
    if known != results["facts"]:
        text += f"\n\nThe transfers and the frozen leader are of Meridian {known['meridian']} and etcd {known['etcd']}."
    return text


def throughput_chart(results: Json) -> str:
    titles = {"put": "Puts per second", "get": "Gets per second"}
    found = [results["throughput"]["rates"][way] for way in NAMES]
    panels = [Panel(title, [each[name]["per_second"] for each in found], rate) for name, title in titles.items()]
    return bars(list(NAMES.values()), panels)


def failover_chart(results: Json) -> str:
    names = {"meridian": "Meridian, Rust library", "meridian-etcd": "Meridian, etcd's port", "etcd": "etcd"}
    panels = []
    for row, title in FAULTS.items():
        seconds = [network_rows(results)[row][key]["median s"] for key in names]
        panels.append(Panel(title, seconds, "{:.2f} s".format))
    return bars(list(names.values()), panels)


def filled(page: Path, results: Json, *parts: Callable[[Json], str]) -> str:
    text = page.read_text()
    for part in parts:
        name = part.__name__
        between = re.search(f"<!--{name}-->\n(.*?)<!--/{name}-->", text, re.DOTALL)
        if not between:
            raise Failure(f"{page} has no place for {name}")
        text = f"{text[: between.start(1)]}{part(results)}\n\n{text[between.end(1) :]}"
    return text


def render(results: Json) -> dict[Path, str]:
    """The text of each file that shows figures."""
    readme = ROOT / "README.md"
    page = ROOT / "benches/README.md"
    requests = ROOT / "benches/requests.md"
    parts = (
        facts,
        costs,
        libraries,
        etcd_client,
        ranges,
        beside_scans,
        partitions,
        memory,
        starts,
        large_memory,
        failed_puts,
        regions,
        links,
    )
    return {
        readme: filled(readme, results, headline),
        requests: filled(requests, results, separate_clients, short_ranges),
        page: filled(page, results, *parts),
        ROOT / "benches/figures/throughput.svg": throughput_chart(results),
        ROOT / "benches/figures/failover.svg": failover_chart(results),
    }
