"""Lints the GitHub workflows, and checks the commands that they call. No workflow runs here."""

import os
import re
import unittest

from harness import ROOT, run

WORKFLOWS = sorted((ROOT / ".github/workflows").glob("*.yml"))
RELEASE = ROOT / ".github/workflows/release.yml"
FILES = WORKFLOWS + sorted((ROOT / ".github/actions").glob("*/action.yml"))
# The YAML text of each job in the release workflow, by name.
JOBS = dict(re.findall(r"^  (\w+):\n((?:    .*\n)+)", RELEASE.read_text().split("\njobs:")[1], re.M))
# The release jobs with a write permission, which can publish.
WRITERS = {job for job in JOBS if ": write" in JOBS[job]}


def commands():
    """The text of all `run` steps."""
    step = re.compile(r"^( +(?:- )?)run: (?:\|\n((?:\1? {2,}(?!- |\w+:).*\n)+)|(.*))", re.M)
    return "\n".join(block or line for file in FILES for _, block, line in step.findall(file.read_text()))


def predecessors(job):
    direct = re.findall(r"\w+", "".join(re.findall(r"needs: (.*)", JOBS[job])))
    return set(direct).union(*map(predecessors, direct))


def steps_using(action, text):
    return [step for step in re.split(r"^      - ", text, flags=re.M) if f"uses: {action}@" in step]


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
        steps = re.findall(r"^([\w-]+)\)", (ROOT / "scripts/release.sh").read_text(), re.M)
        matrix = re.search(r" step: \[(.*)\]", RELEASE.read_text())[1].split(", ")
        self.assertEqual({*re.findall(r"release\.sh (\w+)", text), *matrix}, set(steps))

    def test_jobs_that_can_publish_wait_for_all_others(self):
        self.assertIn("publish", WRITERS)
        for job in WRITERS:
            self.assertEqual(predecessors(job) - WRITERS, JOBS.keys() - WRITERS, job)

    def test_jobs_that_can_publish_have_an_environment(self):
        self.assertEqual({job for job in WRITERS if "\n    environment: " not in JOBS[job]}, set())

    def test_release_starts_by_checking_the_tag(self):
        for text in ['release.sh check "$TAG"', 'release.sh branch "$TAG"', "fetch-depth: 0"]:
            self.assertIn(text, JOBS["check"])
        self.assertEqual({job for job in JOBS if "check" not in predecessors(job)}, {"check"})

    def test_packages_are_uploaded_before_they_are_tested(self):
        before_upload = JOBS["packages"].split("actions/upload-artifact@")[0]
        self.assertEqual(re.findall(r"run: (.*)", before_upload)[-1], "make dist")
        self.assertNotIn("scripts/", before_upload)

    def test_each_download_takes_one_artifact_by_id(self):
        downloads = steps_using("actions/download-artifact", RELEASE.read_text())
        self.assertTrue(downloads)
        for step in downloads:
            self.assertRegex(step, r"artifact-ids: \$\{\{ needs\.\w+\.outputs\S+ \|\| 'missing' }}\n")
            self.assertIn("merge-multiple: true", step)
            self.assertNotRegex(step, r"\b(name|pattern):")

    def test_each_upload_has_its_own_output(self):
        for job, key in [("packages", "platform"), ("images", "arch"), ("collect", None)]:
            (upload,) = steps_using("actions/upload-artifact", JOBS[job])
            self.assertIn("id: upload\n", upload)
            artifact_id = "steps.upload.outputs.artifact-id"
            expected = {"files": artifact_id}
            if key:
                values = re.findall(rf"- {{{key}: ([\w-]+)", JOBS[job])
                expected = {value: f"matrix.{key} == '{value}' && {artifact_id} || ''" for value in values}
            self.assertEqual(dict(re.findall(r"^      ([\w-]+): \$\{\{ (.*steps\..*) }}", JOBS[job], re.M)), expected)

    def test_package_tests_pin_pytest(self):
        self.assertRegex((ROOT / "scripts/try-packages.sh").read_text(), r"pip install .* pytest==\d")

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
