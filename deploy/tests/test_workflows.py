"""Lints the GitHub workflows, and checks the commands that they call. No workflow runs here."""

import os
import re
import shutil
import unittest

from harness import ROOT, run, temp_dir

WORKFLOWS = sorted((ROOT / ".github/workflows").glob("*.yml"))
FILES = WORKFLOWS + sorted((ROOT / ".github/actions").glob("*/action.yml"))
VERSIONED = ["Cargo.toml", "sdk/python/pyproject.toml", "sdk/typescript/package.json", "deploy/helm/boomerang/Chart.yaml"]


def commands():
    """The text of all `run` steps."""
    step = re.compile(r"^( +(?:- )?)run: (?:\|\n((?:\1? {2,}(?!- |\w+:).*\n)+)|(.*))", re.M)
    return "\n".join(block or line for file in FILES for _, block, line in step.findall(file.read_text()))


class Workflows(unittest.TestCase):
    def test_actionlint_passes(self):
        run("actionlint", *WORKFLOWS, cwd=ROOT)

    def test_called_targets_scripts_and_steps_exist(self):
        text = commands()
        targets = set(re.findall(r"\bmake ([\w-]+)", text))
        self.assertIn("dist", targets)
        self.assertLessEqual(targets, set(re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), re.M)))
        scripts = set(re.findall(r"(?:scripts|tests|\.ci)/[\w./-]+", text))
        self.assertIn(".ci/run", scripts)
        self.assertEqual([script for script in scripts if not os.access(ROOT / script, os.X_OK)], [])
        steps = re.findall(r"^(\w+)\)", (ROOT / "scripts/release.sh").read_text(), re.M)
        self.assertEqual(set(re.findall(r"release\.sh (\w+)", text)), set(steps))

    def test_nightly_runs_every_suite(self):
        suites = re.findall(r"^([\w-]+) +\| nightly ", (ROOT / "tests/suites.txt").read_text(), re.M)
        workflow = (ROOT / ".github/workflows/nightly.yml").read_text()
        self.assertIn("fresh", suites)
        self.assertEqual(re.findall(r"^ +- ([\w-]+)$", workflow, re.M), suites)
        self.assertIn("uses: ./.github/workflows/ci.yml", workflow)

    def test_docker_job_selects_the_real_engine_tests(self):
        # Cargo succeeds if its filter matches nothing.
        prefix = re.search(r"-p boomerang-worker --test it -- --ignored (\w+)", commands())[1]
        tests = re.findall(r"fn (manual_\w+)", (ROOT / "apps/worker/tests/it/containers.rs").read_text())
        self.assertEqual({test.startswith(prefix) for test in tests}, {True})

    def test_commands_contain_no_expressions(self):
        # GitHub substitutes an expression before the shell parses the command. Use `env` instead.
        self.assertNotIn("${{", commands())

    def test_token_is_read_only_by_default(self):
        for workflow in WORKFLOWS:
            self.assertIn("\npermissions:\n  contents: read\n\n", workflow.read_text(), workflow.name)


class ReleaseChart(unittest.TestCase):
    def test_chart_is_self_contained_and_uses_the_pushed_images(self):
        target = temp_dir(self.addCleanup)
        env = {**os.environ, "CARGO_TARGET_DIR": str(target), "IMAGE_PREFIX": "registry.example/a"}
        run(ROOT / "scripts/release.sh", "chart", "v1.2.3", env=env)
        (chart,) = target.glob("packages/boomerang*")
        values = [f"{key}.enabled=true" for key in ["worker", "prometheusRule", "dashboards"]]
        text = run("helm", "template", chart, "--set", ",".join([*values, "worker.config.allow-shell=true"])).stdout
        self.assertEqual(
            set(re.findall(r'image: "(.*):', text)),
            {"registry.example/a/boomerang", "registry.example/a/boomerang-worker", "registry.k8s.io/etcd"},
        )
        self.assertTrue("- alert: " in text and "boomerang-overview.json" in text, "the chart lacks its linked files")


class ReleaseCheck(unittest.TestCase):
    def setUp(self):
        self.copy = temp_dir(self.addCleanup)
        for path in [*VERSIONED, "scripts/release.sh", "docs/openapi.json", "proto/api.proto"]:
            (self.copy / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / path, self.copy / path)
        self.version = re.search(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.M)[1]
        changelog = f"## [Unreleased]\n- Next.\n## [{self.version}] - 2030-01-31\n- This.\n## [0.0.1] - 2020-01-01\n- Old.\n"
        (self.copy / "CHANGELOG.md").write_text(changelog)
        self.frozen = self.copy / "tests/compatibility/releases" / self.version
        self.frozen.mkdir(parents=True)
        (self.frozen / "storage.tar.gz").touch()
        run("tar", "-czf", self.frozen / "api.tar.gz", "-C", self.copy, "docs", "proto")

    def check(self, tag=None):
        return run(self.copy / "scripts/release.sh", "check", tag or f"v{self.version}", check=False)

    def test_matching_tag_prints_its_notes(self):
        result = self.check()
        self.assertEqual((result.returncode, result.stdout), (0, "- This.\n"), result.stderr)

    def test_missing_or_outdated_baseline_fails(self):
        for path in [self.copy / "docs/openapi.json", self.copy / "proto/api.proto", *self.frozen.iterdir()]:
            contents = path.read_bytes()
            path.unlink()
            self.assertIn("compatibility/run freeze", self.check().stderr, path)
            path.write_bytes(contents)

    def test_any_other_version_fails(self):
        for path in [*VERSIONED, "CHANGELOG.md"]:
            text = (self.copy / path).read_text()
            (self.copy / path).write_text(text.replace(self.version, "99.0.0"))
            result = self.check()
            self.assertEqual(result.returncode, 1, path)
            self.assertIn(path, result.stderr)
            (self.copy / path).write_text(text)

    def test_malformed_tag_fails(self):
        for tag in [self.version, "v1.2", "v1.2.3$(id)"]:
            self.assertIn("must have the form", self.check(tag).stderr)
