"""Packages the programs in $BIN with scripts/dist.sh. qualify_package.py installs the packages."""

import atexit
import functools
import json
import os
import re
import unittest

from containers import Container, build_images
from harness import ROOT, run, temp_dir

PROGRAMS = ["boomerang", "boomtool", "boomerang-worker", "boomerang-postgres"]
UNITS = sorted((ROOT / "deploy/debian").glob("*.service"))
SLOW_SECONDS = 600


def dist(out, **variables):
    env = {**os.environ, "OUT": str(out), **variables}
    return run(ROOT / "scripts/dist.sh", env=env, timeout=SLOW_SECONDS)


@functools.cache
def shared_run():
    """Returns the output directory of one run of the script, and what it printed."""
    out = temp_dir(atexit.register)
    # Unoptimized programs are slow to compress, so only qualify_package.py has wheels and npm packages.
    return out, dist(out, GZIP_LEVEL="1", SKIP_REGISTRIES="1").stdout


def packages():
    return shared_run()[0]


def artifact(pattern):
    (path,) = packages().glob(pattern)
    return path


class Artifacts(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        directory = temp_dir(cls.addClassCleanup)
        run("tar", "-C", directory, "-xf", artifact("*64.tar.gz"))
        (cls.tree,) = directory.iterdir()

    def test_checksums_cover_every_file(self):
        checked = run("sha256sum", "--check", "SHA256SUMS", cwd=packages()).stdout
        files = sorted(f"{path.name}: OK" for path in packages().glob("boomerang*"))
        self.assertEqual(sorted(checked.splitlines()), files)
        self.assertEqual(len(files), 4)

    def test_size_of_each_stripped_program_is_reported(self):
        _, printed = shared_run()
        for program in PROGRAMS:
            size = (self.tree / "bin" / program).stat().st_size
            self.assertIn(f"  {program}: {size} bytes\n", printed)

    def test_release_images_run_the_programs_of_the_tarball(self):
        directory = temp_dir(self.addCleanup)
        images = build_images(directory, tarball=artifact("*64.tar.gz"))
        for program in PROGRAMS:
            layer = images["worker" if program == "boomerang-worker" else "server"].layers[0]
            run("cmp", self.tree / "bin" / program, layer / "usr/local/bin" / program)
        for name, image in images.items():
            self.assertTrue((image.layers[0] / "usr/share/doc/boomerang/THIRD-PARTY-NOTICES").exists())
            container = Container(self.addCleanup, directory, image, name, command=["--version"])
            self.assertEqual(container.wait(), 0, container.log())

    def test_programs_have_man_pages_and_completions(self):
        for program, flag in zip(PROGRAMS, ["config", "profile", "concurrency", "migrate"]):
            for path in [
                f"man/man1/{program}.1",
                f"bash-completion/completions/{program}",
                f"zsh/site-functions/_{program}",
                f"fish/vendor_completions.d/{program}.fish",
            ]:
                text = (self.tree / "share" / path).read_text().replace("\\-", "-")
                self.assertTrue(program in text and flag in text, f"{path} lacks {program} or {flag}")
        self.assertTrue((self.tree / "share/man/man1/boomerang-serve.1").exists())

    def test_man_pages_describe_every_flag(self):
        for page in (self.tree / "share/man/man1").iterdir():
            undescribed = re.findall(r"^\.TP\n(.*)\n\n?(?=\.TP|\.SH|\Z)", page.read_text(), re.M)
            self.assertEqual(undescribed[:3], [], page.name)

    def test_symbols_are_separate_and_found_by_build_id(self):
        directory = temp_dir(self.addCleanup)
        run("tar", "-C", directory, "-xf", artifact("*-symbols.tar.gz"))
        for program in PROGRAMS:
            path = self.tree / "bin" / program
            self.assertNotIn(".symtab", run("readelf", "--sections", path).stdout)
            build_id = re.search(r"Build ID: (\w+)", run("readelf", "--notes", path).stdout)[1]
            symbols = directory / f".build-id/{build_id[:2]}/{build_id[2:]}.debug"
            self.assertIn(".symtab", run("readelf", "--sections", symbols).stdout)

    def test_debian_package_declares_libraries_and_configuration(self):
        deb = artifact("*.deb")
        self.assertRegex(run("dpkg-deb", "--field", deb, "Depends").stdout, r"libc6 \(>= ")
        self.assertIn("/etc/boomerang/node.toml\n", run("dpkg-deb", "--info", deb, "conffiles").stdout)

    def test_debian_package_contains_the_programs_and_units(self):
        contents = run("dpkg-deb", "--contents", artifact("*.deb")).stdout
        for program in PROGRAMS:
            self.assertRegex(contents, rf"-rwxr-xr-x .* \./usr/bin/{program}\n")
        for unit in UNITS:
            self.assertIn(f" ./usr/lib/systemd/system/{unit.name}\n", contents)
        for name in ["node", "worker", "postgres-relay", "postgres-export"]:
            self.assertRegex(contents, rf"-rw------- root/root .* \./etc/boomerang/{name}\.env\n")

    def test_sbom_and_notices_list_only_shipped_software(self):
        bom = json.loads(artifact("*.cdx.json").read_text())
        names = {component["name"] for component in bom["components"]}
        notices = (self.tree / "share/doc/boomerang/THIRD-PARTY-NOTICES").read_text(encoding="utf-8")
        for name in ["openraft", "indicatif", "tokio-postgres", "lapin", "rocksdb", "lz4", "jemalloc", "react-dom", "rust-std"]:
            self.assertIn(name, names)
            self.assertTrue(f"\n{name} " in notices, f"no notice for {name}")
        self.assertEqual(names & {"boomerang-testkit", "criterion", "bindgen", "serde_derive", "vite"}, set())


class Units(unittest.TestCase):
    def test_units_are_hardened(self):
        for unit in UNITS:
            # Fails if the exposure exceeds 2.5 on systemd's scale of 0 to 10.
            run("systemd-analyze", "security", "--offline=yes", "--threshold=25", unit)
