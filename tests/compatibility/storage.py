"""Creates and checks storage fixtures. Run it through tests/compatibility/run.

A fixture is an archive with these files:

    single          The data directory of a standalone node.
    backups         A backup of that node.
    node-1, 2, 3    The data directories of a cluster.
    expected.json   The cluster's etcd keys, and the API's responses just before the nodes were killed.

A later release must return the same responses, apart from new fields, and must be able to continue
the unfinished work. The check sets the nodes' clocks to the fixture's time, so that nothing expires.

The standalone node has the objects of objects.py twice. A clean shutdown has flushed the first set
to SST files. The second exists only as unapplied entries in the Raft log. The cluster has the first
set, and a few tasks in the logs of only two nodes.

Usage: storage.py create|check|kinds ARCHIVE. `kinds` fails unless the archive has every kind of row.
"""

import itertools
import json
import re
import sys
import tarfile
import tempfile
import time
from pathlib import Path

from nodes import BIN, Etcd, Receiver, assert_matches, concurrently, isolate_network, retry, run, running, shut_down
from objects import ObjectSet

SCHEMA = "src/schema/table/mod.rs"
# Markers without a value, which exist only while a node removes or replaces one of its replicas, or
# after a bug. `changes` is a plain list of keys, and exists only while a shard's slots are copied.
UNRECORDED_KINDS = {"log_retired", "log_lost", "skipped_entry", "changes"}
CLUSTER = ["node-1", "node-2", "node-3"]

# One command cannot evaluate all steps after the signal, so the run stores a worklist.
WIDE_WORKFLOW = {"steps": [{"id": "go", "signal": "go"}, *({"id": f"s{n}", "after": ["go"], "sleep": "1s", "if": False} for n in range(300))]}


def row_kinds(directory):
    """Decodes every row of every data directory, and returns the kinds that exist."""
    lines = b"".join(run(BIN / "boomerang", "inspect", directory / name, "--rows", "--json") for name in ["single", *CLUSTER])
    return {json.loads(line)["row"].split()[0] for line in lines.splitlines()}


def assert_has_every_kind(directory):
    source = Path(SCHEMA).read_text()
    declared = set(re.findall(r"^    \w+ \[[\d, ]+\](?: in \w+)?:\s+(\w+)\(", source, re.MULTILINE))
    assert len(declared) == len(re.findall(r"^[^/\n]*->", source, re.MULTILINE)), f"cannot parse all declarations in {SCHEMA}"
    found = row_kinds(directory)
    assert found <= declared, f"{SCHEMA} does not declare {sorted(found - declared)}; is {BIN} out of date?"
    missing = ", ".join(sorted(declared - found - UNRECORDED_KINDS))
    assert not missing, (
        f"the fixture has no rows of these kinds: {missing}. Create them in tests/compatibility/objects.py. Then run "
        "'tests/compatibility/run freeze', or set the next version in Cargo.toml if this one has been released."
    )
    print(f"the fixture has {len(found)} of {len(declared)} kinds of rows")


def populate(node, name):
    objects = ObjectSet(node, name)
    objects.populate()
    return objects


def snapshot(node, sets):
    """Returns what the check of one data set expects."""
    # Each set has three dead letters: one task and two jobs.
    node.wait_for("dead-letters", {"dead_letters": [{}] * 3 * len(sets)})
    paths = [path for objects in sets for path in objects.paths] + ["dead-letters", "schedules", "runs", "clients", "keys", "namespaces"]
    return {
        "responses": dict(zip(paths, concurrently(lambda path: node.call("GET", path), paths))),
        "feed": node.feed(),
        "audit": node.call("GET", "audit?limit=1000")["entries"],
        "sets": {objects.name: objects.saved for objects in sets},
        "time": node.now(),
    }


def create_single(directory):
    data = [directory / "single"]
    with running(data, offset=-180) as [node]:
        flushed = populate(node, "flushed")
        flushed.use_up_rate_limit()
        shut_down([node])

    # The remaining rows need a later minute, or exist only between two commands.
    with running(data, offset=-60) as [node]:
        flushed.node = node
        node.call("POST", f"{flushed.job(delay='30d')}/cancel")  # Stores the queue's history.
        node.call("PUT", "workflows/wide", WIDE_WORKFLOW)
        wide_run = node.create("runs", {"workflow": "wide"})
        node.wait_for(wide_run, {"state": "waiting"})
        job = flushed.job(queue="purged", lease="1h")
        token = node.claim("purged")[1]
        for first in range(0, 1000, 100):
            flushed.record_steps(job, token, [{"kind": "run", "name": "step", "occurrence": first + n + 1} for n in range(100)])
        shut_down([node])
    with running(data, offset=-120) as [node]:
        # The clock is now behind the shard's time, so the run's next command is not due.
        node.call("POST", f"{wide_run}/signals/go", {})
        # Deleting the job's steps takes more than a second.
        node.call("POST", f"{job}/complete", {"token": token})
        node.call("POST", "queues/purged/purge?everything=true")
        shut_down([node])

    with running(data, offset=0) as [node]:
        node.wait_for(wide_run, {"state": "succeeded"})
        flushed.paths.append(wide_run)
        sets = [flushed, populate(node, "logged")]
        expected = snapshot(node, sets)
        node.boomtool("backup", "create", "--to", directory / "backups")
        return expected | {"time": node.now()}


def create_cluster(directory):
    data = [directory / name for name in CLUSTER]
    with Etcd(directory / "etcd") as etcd:
        with running(data, 0, etcd) as nodes:
            wait_until_replicated(nodes[0])
            flushed = populate(nodes[0], "flushed")
            nodes[0].boomtool("cluster", "rebalance", "--shards", "3")
            wait_until_replicated(nodes[0])
            # A later release must finish this erasure.
            nodes[0].call("PUT", "namespaces/erasing", {})
            nodes[0].call("POST", "erasures", {"namespace": "erasing", "label": "customer=42"})
            nodes[0].wait_for("erasures", {"erasures": [{"shards_done": 3}]})
            shut_down(nodes)
        with running(data, 0, etcd) as nodes:
            wait_until_replicated(nodes[0])
            flushed.node = nodes[0]
            nodes[0].boomtool("cluster", "transfer-leaders", "3")
            # Node 3 misses the last entries, so a later release must replicate them.
            nodes[2].kill()
            for _ in range(6):
                flushed.paths.append(flushed.task(delay="30d"))
            return snapshot(nodes[0], [flushed]) | {"etcd": etcd.dump()}


def wait_until_replicated(node):
    """Waits until every shard has three voters that have caught up."""

    def check():
        groups = node.call("GET", "groups")["groups"]
        assert_matches([{"replicas": [{"voter": True, "lag": 0}] * 3}] * len(groups), groups, "groups")

    retry(check)


def create(archive, directory):
    expected = {"single": create_single(directory), "cluster": create_cluster(directory)}
    (directory / "expected.json").write_text(json.dumps(expected, indent=1))
    for name in ["single", *CLUSTER]:
        groups = json.loads(run(BIN / "boomerang", "inspect", directory / name, "--json"))["groups"]
        assert all(group["to_apply"] and group["rows"] for group in groups), f"each shard of {name} should have rows and unapplied entries"
    assert_has_every_kind(directory)

    def without_extras(entry):
        """Omits the owner, the disk reserve, spare log segments and RocksDB's diagnostic logs."""
        entry.uid = entry.gid = 0
        entry.uname = entry.gname = ""
        return None if re.search("/(reserve|db/LOG|db/raft-spare)", entry.name) else entry

    with tarfile.open(archive, "w:xz") as tar:
        for name in ["single", "backups", *CLUSTER, "expected.json"]:
            tar.add(directory / name, name, filter=without_extras)


def extract(archive, directory):
    # The age of a job log is that of its file, so this must keep the modification times.
    with tarfile.open(archive) as tar:
        tar.extractall(directory)
    return json.loads((directory / "expected.json").read_text())


def offset_of(expected):
    """The clock offset that makes a node start 2 s after the fixture's time."""
    return round(expected["time"] + 2 - time.time())


def check_nodes(nodes, expected, is_restored=False):
    """Compares the responses, and continues the work. Spreads the requests over the nodes."""
    Receiver.deliveries.clear()
    responses = expected["responses"]
    concurrently(lambda pair: pair[0].wait_for(pair[1], responses[pair[1]]), zip(itertools.cycle(nodes), responses))
    retry(lambda: assert_matches(expected["feed"], nodes[0].feed(), "feed"))
    audit = nodes[0].call("GET", "audit?limit=1000")["entries"]
    assert_matches(expected["audit"], audit[-len(expected["audit"]) :], "audit")
    for index, (name, saved) in enumerate(expected["sets"].items()):
        ObjectSet(nodes[-index], name, saved).continue_work(is_restored)
    nodes[0].boomtool("cluster", "verify")
    print(f"{', '.join(node.data.name for node in nodes)}: {len(responses)} responses match, and the work continues")


def check(archive, directory):
    expected = extract(archive, directory)
    print(f"{archive}: all rows of {len(row_kinds(directory))} kinds are readable")

    single = expected["single"]
    with running([directory / "single"], offset_of(single)) as nodes:
        check_nodes(nodes, single)

    # A restore records the current time, and has no --test-clock.
    offset = offset_of(single)
    faketime = ["faketime", "-m", "--exclude-monotonic", "-f", f"{offset:+}"]
    run(*faketime, BIN / "boomerang", "restore", "--from", directory / "backups", "--data-dir", directory / "restored", "--log", "warn")
    with running([directory / "restored"], offset) as nodes:
        nodes[0].boomtool("cluster", "resume", "--overdue", "fire")
        check_nodes(nodes, single, is_restored=True)

    cluster = expected["cluster"]
    with Etcd(directory / "etcd") as etcd:
        etcd.load(cluster["etcd"])
        with running([directory / name for name in CLUSTER], offset_of(cluster), etcd) as nodes:
            wait_until_replicated(nodes[0])
            check_nodes(nodes, cluster)


def kinds(archive, directory):
    extract(archive, directory)
    assert_has_every_kind(directory)


def main():
    command, archive = sys.argv[1:]
    if command != "kinds":
        isolate_network()
        Receiver.start()
    with tempfile.TemporaryDirectory(prefix="boomerang-fixture-") as directory:
        {"create": create, "check": check, "kinds": kinds}[command](archive, Path(directory))


if __name__ == "__main__":
    main()
