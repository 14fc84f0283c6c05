"""Slow tests of the packages in $PACKAGES. Run them with `make check SUITE=package`."""

import json
import os
import re
import shlex
import shutil
import sys
import tarfile
import unittest
import zipfile
from pathlib import Path

from harness import ROOT, Process, run, temp_dir, until
from test_package import SLOW_SECONDS, UNITS, dist

PACKAGES = Path(os.environ["PACKAGES"])
# The directory may also have the packages of earlier versions.
FILES = [PACKAGES / line.split()[1] for line in (PACKAGES / "SHA256SUMS").read_text().splitlines()]


def artifact(pattern):
    (path,) = (path for path in FILES if path.match(pattern))
    return path


class Reproducibility(unittest.TestCase):
    def test_output_is_reproducible(self):
        out = temp_dir(self.addCleanup)
        umask = os.umask(0o077)
        self.addCleanup(os.umask, umask)
        dist(out, TZ="Asia/Tokyo")
        self.assertEqual((out / "SHA256SUMS").read_text(), (PACKAGES / "SHA256SUMS").read_text())


class Registries(unittest.TestCase):
    """The wheels and the npm packages."""

    def pip_selects(self, platform):
        directory = temp_dir(self.addCleanup)
        options = ["--no-index", "--find-links", PACKAGES, "--only-binary=:all:", "--platform", platform, "--dest", directory]
        run(sys.executable, "-m", "pip", "download", *options, "boomerang-sdk[server]")
        (wheel,) = directory.glob("boomerang_server-*")
        return wheel

    def test_packages_have_the_license_and_programs_have_notices(self):
        archives = [path for path in FILES if path.suffix in [".whl", ".tgz"] or path.match("boomerang_sdk-*")]
        self.assertEqual(len(archives), 7)
        for path in archives:
            with zipfile.ZipFile(path) if path.suffix == ".whl" else tarfile.open(path) as archive:
                names = {Path(name).name for name in (archive.namelist() if path.suffix == ".whl" else archive.getnames())}
            self.assertIn("LICENSE", names, path)
            self.assertEqual("THIRD-PARTY-NOTICES" in names, "linux" in path.name, path)
            if "linux" not in path.name:
                self.assertLess(path.stat().st_size, 500_000, path)

    def test_npm_packages_declare_their_platform_and_have_no_scripts(self):
        manifests = {}
        for path in FILES:
            if path.suffix == ".tgz":
                manifest = json.loads(run("tar", "-xOf", path, "package/package.json").stdout)
                self.assertNotIn("scripts", manifest)
                manifests[manifest["name"]] = manifest
        cpu = run("node", "--print", "process.arch").stdout.strip()
        native = manifests[f"boomerang-server-linux-{cpu}"]
        self.assertEqual([native["os"], native["cpu"], native["libc"]], [["linux"], [cpu], ["glibc"]])
        dependencies = manifests["boomerang-server"]["optionalDependencies"]
        self.assertEqual(dependencies[native["name"]], native["version"])
        self.assertEqual(len(dependencies), 1 if ".invalid/" in json.dumps(native) else 3)

    def test_wheel_needs_the_glibc_that_the_errors_and_docs_name(self):
        wheel = artifact("*linux*.whl").name
        tag, minor = re.search(r"(manylinux_2_(\d+)_\w+)\.whl", wheel).groups()
        self.assertLessEqual(int(minor), 35)
        self.assertEqual(self.pip_selects(tag).name, wheel)

    def test_other_platforms_get_commands_that_explain(self):
        machine = os.uname().machine
        for platform in [f"manylinux_2_31_{machine}", f"musllinux_1_2_{machine}", "macosx_14_0_x86_64", "win_amd64"]:
            self.assertRegex(self.pip_selects(platform).name, "-any.whl$")
        venv = temp_dir(self.addCleanup)
        run(sys.executable, "-m", "venv", venv)
        run(venv / "bin/pip", "install", "--no-index", artifact("boomerang_server-*-any.whl"), artifact("boomerang_sdk-*.whl"))
        helper = [venv / "bin/python", "-c", "from boomerang_sdk.testing import DevNode; DevNode()"]
        for command in [[venv / "bin/boomerang", "dev"], [venv / "bin/boomtool"], helper]:
            result = run(*command, check=False, env={"PATH": os.defpath})
            self.assertEqual(result.returncode, 1)
            self.assertRegex(result.stderr, rf"(?s)no programs for this platform .*{machine}.*build the server from source")


class BareRoot(unittest.TestCase):
    def create_root(self, *debian_packages):
        """Creates a minimal Debian system whose only network is loopback."""
        self.root = temp_dir(self.addCleanup) / "root"
        run(ROOT / "tests/fresh/bare-root.sh", self.root, *debian_packages, timeout=SLOW_SECONDS)
        script = 'mount -t proc proc "$0/proc" && ip link set lo up && echo ready && exec sleep infinity'
        self.namespaces = Process(self.addCleanup, "unshare", "--mount", "--net", "sh", "-c", script, self.root)
        until("the namespaces", lambda: self.namespaces.output() or self.namespaces.child.poll())
        self.assertEqual(self.namespaces.output(), "ready\n")

    def command(self, *words, user="root:root", directory="/"):
        enter = ["nsenter", "--target", self.namespaces.child.pid, "--mount", "--net"]
        env = ["env", "-i", "-C", directory, "PATH=/usr/sbin:/usr/bin:/sbin:/bin:/opt/runtime/bin"]
        return [*enter, "chroot", f"--userspec={user}", self.root, *env, *words]

    def inside(self, *words, check=True, **options):
        return run(*self.command(*words, **options), check=check)


class FirstJob(BareRoot):
    """Follows the README as an unprivileged user, with only Python or Node.js added."""

    def create_root_with(self, *packages):
        """Debian's runtimes are older than the SDKs require, so these come from conda-forge."""
        self.create_root()
        options = ["--quiet", "--yes", "--always-copy", "--channel", "conda-forge"]
        options += ["--prefix", self.root / "opt/runtime", "--relocate-prefix", "/opt/runtime"]
        run("micromamba", "create", *options, *packages, timeout=SLOW_SECONDS, umask=0o022)

    def try_packages(self, installer, *variables):
        self.assertEqual(self.inside("sh", "-c", "for name in cc gcc c++ clang rustc; do command -v $name; done", check=False).stdout, "")
        for path in ["Cargo.toml", "README.md", "scripts/try-packages.sh", "tests/lib.sh"]:
            (self.root / "clone" / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / path, self.root / "clone" / path)
        shutil.copytree(PACKAGES, self.root / "packages")
        run("chmod", "-R", "a+rX", self.root / "clone", self.root / "packages")
        words = ["HOME=/tmp", *variables, "/clone/scripts/try-packages.sh", "/packages", installer]
        (timing,) = re.findall("^timing: .*", self.inside(*words, user="nobody:nogroup").stdout, re.M)
        print(f"\n{timing}", flush=True)

    def test_pip(self):
        self.create_root_with("python=3.15")
        python_version = self.inside("python3", "--version").stdout.split()[1]
        options = ["--only-binary=:all:", "--python-version", python_version, "--dest", self.root / "wheels"]
        (pytest,) = re.findall(r"pytest==\S+", (ROOT / "scripts/try-packages.sh").read_text())
        run(sys.executable, "-m", "pip", "download", *options, pytest, umask=0o022)
        self.try_packages("pip", "PIP_NO_INDEX=1", "PIP_FIND_LINKS=/wheels")

    def test_npm(self):
        self.create_root_with("nodejs=26")
        self.try_packages("npm")


class Installation(BareRoot):
    """systemd does not run here. A fake systemctl records its calls, and `start` follows the units."""

    def setUp(self):
        self.create_root()
        (self.root / "run/systemd/system").mkdir(parents=True)
        systemctl = self.root / "usr/bin/systemctl"
        systemctl.write_text('#!/bin/sh\necho "$*" >>/systemctl.log\n')
        systemctl.chmod(0o755)
        (self.root / "boomerang.deb").write_bytes(artifact("*.deb").read_bytes())

    def append(self, path, text):
        with open(self.root / path, "a") as file:
            file.write(text + "\n")

    def systemctl_calls(self):
        """The calls since the last check that change the state of a unit."""
        log = self.root / "systemctl.log"
        calls = log.read_text().splitlines()
        log.unlink()
        return [call for call in calls if not re.search("daemon-reload|is-active", call)]

    def start(self, name, instance=""):
        text = (self.root / f"usr/lib/systemd/system/{name}.service").read_text().replace("%i", instance)
        unit = dict(re.findall(r"^(\w+)=(.*)", text, re.M))
        variables = re.findall(r"^\w+=.*", (self.root / unit["EnvironmentFile"].lstrip("-/")).read_text(), re.M)
        words = [*variables, *shlex.split(unit["ExecStart"])]
        command = self.command(*words, user=f"{unit['User']}:{unit['Group']}", directory=unit["WorkingDirectory"])
        process = Process(self.addCleanup, *command, umask=int(unit["UMask"], 8))
        self.addCleanup(lambda: self.passed or print(f"--- {name}\n{process.output()}"))
        return process

    def start_node(self):
        node = self.start("boomerang")
        until("the node", lambda: '"tcp"' in node.output() or node.child.poll())
        self.assertIsNone(node.child.poll())
        return node

    def boomtool(self, line):
        password = (self.root / "var/lib/boomerang/data/admin-password").read_text().strip()
        return self.inside(f"BOOMERANG_PASSWORD={password}", "boomtool", *shlex.split(line)).stdout

    def test_install_run_upgrade_remove_purge(self):
        self.passed = False
        self.inside("dpkg", "--install", "/boomerang.deb")
        self.assertEqual(self.systemctl_calls(), [], "installing should not start or enable anything")
        self.assertEqual(list(self.root.glob("etc/systemd/system/*/boomerang*")), [])
        self.assertTrue((self.root / "usr/share/boomerang/prometheus/alerts.yml").exists())
        self.assertTrue(list(self.root.glob("usr/share/boomerang/grafana/*.json")))
        self.assertEqual(run("systemd-analyze", "verify", "--man=no", f"--root={self.root}", "--recursive-errors=no",
                             *[unit.name for unit in UNITS]).stderr, "")

        self.append("etc/boomerang/node.toml", 'callback-allow = "127.0.0.1:9000"')
        node = self.start_node()
        receiver = Process(self.addCleanup, *self.command("boomtool", "listen", "--http", "127.0.0.1:9000"))
        until("the receiver", lambda: "127.0.0.1:9000" in receiver.output())
        self.boomtool("task create packaged --delay 100ms --callback http://127.0.0.1:9000")
        until("the delivery", lambda: "packaged" in receiver.output())
        pending = json.loads(self.boomtool("task create later --delay 1d --callback http://127.0.0.1:9000 --json"))

        self.boomtool("client add workers --new-password unused-password --role worker")
        key = json.loads(self.boomtool("client key workers --json"))["key"]
        self.append("etc/boomerang/worker.env", f"BOOMERANG_WORKER_TOKEN={key}")
        self.append("etc/boomerang/worker.toml", "allow-shell = true")
        worker = self.start("boomerang-worker")

        # There is no database here, so each service gets as far as its first connection.
        for command in ["relay", "export"]:
            settings = f"BOOMERANG_POSTGRES_URL=postgres://a@127.0.0.1:1/a\nBOOMERANG_POSTGRES_TOKEN={key}"
            self.append(f"etc/boomerang/postgres-{command}.env", settings)
            service = self.start("boomerang-postgres@", command)
            until(f"the {command} to connect", lambda: "PostgreSQL at 127.0.0.1:1" in service.output())
            self.assertEqual(service.stop(), 0)

        # An upgrade runs the same maintainer scripts as a reinstallation.
        self.assertIn("still runs the previous version", self.inside("dpkg", "--install", "/boomerang.deb").stdout)
        self.assertEqual(self.systemctl_calls(), [], "an upgrade should not restart anything")

        # The job also prints each secret file that it can read.
        secrets = "/etc/boomerang/node.toml /etc/boomerang/*.env /var/lib/boomerang"
        job = f"id -un; touch output; for file in {secrets}; do ! test -r $file || echo $file; done"
        self.assertEqual(self.boomtool(f"job create --follow --shell '{job}'"), "boomerang-worker\n")
        self.assertEqual((worker.stop(), node.stop()), (0, 0))

        self.inside("dpkg", "--remove", "boomerang")
        self.assertRegex("\n".join(self.systemctl_calls()), "stop boomerang-worker.service boomerang.service")
        self.assertIn("callback-allow", (self.root / "etc/boomerang/node.toml").read_text())
        self.assertIn("Keeping the data in /var/lib/boomerang.", self.inside("dpkg", "--purge", "boomerang").stdout)
        self.assertFalse((self.root / "etc/boomerang").exists())

        self.inside("dpkg", "--install", "/boomerang.deb")
        self.start_node()
        self.assertIn(pending["id"], self.boomtool("task list --json"), "a purge should keep the tasks")
        self.passed = True
