"""Runs the runner and tests/lib.sh in a temporary repository."""

import os
import re
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

import flaky
import runner

ROOT = Path.cwd()


class RunnerTest(unittest.TestCase):
    def setUp(self):
        self.directory = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.directory)
        (self.directory / "tests").mkdir()

    def shell(self, script):
        options = {"cwd": self.directory, "env": {"PATH": os.environ["PATH"]}, "timeout": 120}
        return subprocess.run(["sh", "-c", script], capture_output=True, text=True, **options)

    def write_table(self, *rows):
        lines = [row if row.startswith(" ") else f"{row} | description" for row in rows]
        (self.directory / "tests/suites.txt").write_text("\n".join(lines))

    def commit(self):
        self.shell("git init && echo target >.gitignore && git add .")
        self.shell("git -c user.name=a -c user.email=a@example.com commit -m base")

    def check(self, arguments, env=""):
        """Returns the exit status and the summary's lines, without their durations."""
        result = self.shell(f"{env} python3 {runner.__file__} {arguments}")
        self.output = result.stdout + result.stderr
        summary = result.stdout.partition("== summary")[2].splitlines()[1:]
        return result.returncode, [" ".join(re.sub(r" \d+ s\b", "", line).split()) for line in summary]

    def test_tier_continues_after_a_failure(self):
        self.write_table("a | ci | parallel | false", "b | ci | alone | true")
        status, summary = self.check("--tier ci")
        self.assertEqual((status, summary[:2]), (1, ["a FAILED see target/suites/a-1.log", "b passed"]))

    def test_summary_repeats_why_a_rust_test_failed(self):
        self.write_table("a | ci | alone | echo \"thread 't' panicked at a.rs:1:\"; echo timed out; false")
        self.assertEqual(self.check("--tier ci")[1][1], "thread 't' panicked at a.rs:1: timed out")

    def test_summary_repeats_the_output_of_the_command_that_failed(self):
        self.write_table("a | ci | alone | echo why; echo -- FAILED in 1 s: x; seq 100; false")
        self.assertEqual(self.check("--tier ci")[1][1:3], ["| why", "| -- FAILED in: x"])

    def test_failed_build_stops_the_tier(self):
        self.write_table("a | ci | build | false", "b | ci | alone | true")
        self.assertEqual(self.check("--tier ci")[1][1], "b not run the build failed")

    def test_suite_that_did_not_run_never_passes(self):
        for tier, status in [("ci", 1), ("qualify", 1), ("nightly", 0)]:
            self.write_table(f"a | {tier} | alone | echo x; echo no tool >&2; exit 77", f"b | {tier} | alone | true")
            self.commit()
            self.assertEqual(self.check(f"--tier {tier}"), (status, ["a not run no tool", "b passed"]))
        self.assertEqual(self.check("--tier nightly a"), (1, ["a not run no tool"]))
        self.assertEqual(self.check("a")[0], 77)

    def test_flaky_test_is_named_and_safety_test_is_not_rerun(self):
        for name, failures, status, result, runs in [
            ("tests/test_docs.py::a", 1, 0, "FLAKY", 2),
            ("tests/test_docs.py::a", 2, 1, "FAILED", 2),
            ("tests/test_worker.py::a", 1, 1, "FAILED", 1),
        ]:
            self.shell("rm -f runs")
            self.write_table(f"sdk | ci | alone | echo >>runs; echo FAILED {name}; [ $(wc -l <runs) -gt {failures} ]")
            actual, summary = self.check("--tier ci")
            self.assertEqual((actual, summary[0].split()[1], summary[1]), (status, result, f"failed: {name}"))
            self.assertEqual((self.directory / "runs").read_text(), "\n" * runs)
            self.assertEqual(f"first failure:\nFAILED {name}" in self.output, result == "FLAKY")

    def test_only_named_tests_that_do_not_check_safety_are_rerun(self):
        rust = "   FAIL [   1.2s] ( 3/90) boomerang::it load::bursts::a\nthread 'load::bursts::a' (7) panicked at a.rs"
        deploy = "ERROR: test_a (test_helm.Chart.test_a)\n-- FAILED in 3 s: a"
        for suite, output in [("rust", rust), ("deploy", deploy), ("panel", "✖ a b (1.5ms)")]:
            self.assertTrue(flaky.may_rerun(suite, output), output)
            self.assertFalse(flaky.may_rerun(suite, "error: cannot compile"))
            self.assertFalse(flaky.may_rerun(suite, f"{output}\nthread 'main' (7) panicked at a.rs"))
            self.assertFalse(flaky.may_rerun("smoke", output))
        self.assertFalse(flaky.may_rerun("rust", f"{rust}\n   FAIL [   1.2s] boomerang::it load::cluster::a"))
        self.assertFalse(flaky.may_rerun("deploy", f"{deploy}\nKilled\n-- FAILED in 600 s: b"))
        self.assertFalse(flaky.may_rerun("deploy", deploy.replace("test_a", "test_refuses_plaintext")))
        for group, is_rerun in [("taskTests", True), ("accessTests", False), ("unlistedTests", False)]:
            self.assertEqual(flaky.may_rerun("panel", f"  ✖ a b (1.5ms)\n✖ {group} (2ms)"), is_rerun)
        self.assertEqual(flaky.rerun_arguments(rust), "--filterset 'test(=load::bursts::a)'")

    def test_violation_of_safety_disqualifies_a_commit(self):
        for end in ["false", "touch stray; false", "kill $PPID; sleep 60"]:
            self.write_table(f"a | qualify | alone | test -e target/ran || {{ touch target/ran; echo 'BROKEN  lost'; {end}; }}")
            self.commit()
            self.check("--tier qualify")
            self.shell("rm -f stray")
            self.assertEqual([self.check(f"--tier qualify {names}")[0] for names in ("", "a")], [1, 1], end)
            self.shell("rm -r target")

    def test_qualification_stops_when_the_tree_changes(self):
        self.write_table("a | qualify | alone | touch stray", "b | qualify | alone | true")
        self.commit()
        self.assertEqual(self.check("--tier qualify")[0], 1)
        self.assertNotIn("started b", self.output)

    def test_only_one_tier_runs_at_a_time(self):
        self.write_table(f"a | nightly | alone | python3 {runner.__file__} --tier nightly b", "b | nightly | alone | true")
        self.assertEqual(self.check("--tier nightly a")[0], 1)

    def test_suite_leaves_no_process_behind(self):
        self.write_table("a | ci | alone | exec 9>held; flock 9; sleep 300 &")
        self.check("--tier ci")
        self.assertEqual(self.shell("flock --wait 10 held true").returncode, 0)

    def test_interrupted_nightly_suite_has_had_its_turn(self):
        self.write_table("a | nightly | alone | kill $PPID; sleep 60", "b | nightly | alone | true")
        self.assertEqual([self.check("--tier nightly", "MINUTES=0")[0] for _ in range(2)], [130, 0])

    def test_qualification_resumes_and_keeps_failures(self):
        def run(names=""):
            self.shell("rm -f target/ran")
            status, _ = self.check(f"--tier qualify {names}")
            return status, self.shell("cat target/ran").stdout

        self.write_table(
            "a | qualify | build | printf a >>target/ran",
            "b | qualify | alone | printf b >>target/ran; test -e target/ok",
            "c | qualify | alone | printf c >>target/ran; test -e target/ok || { kill $PPID; sleep 60; }",
        )
        self.commit()
        self.assertEqual(run(), (130, "abc"))
        self.shell("touch target/ok")
        self.assertEqual([run(), run("b"), run()], [(1, "ac"), (0, "ab"), (0, "a")])
        self.assertRegex(self.output, r"failed at .*b-1\.log")
        self.shell("touch change")
        self.assertEqual(run(), (1, ""))
        self.commit()
        self.assertEqual(run(), (0, "abc"))

    def test_nightly_suites_rotate(self):
        self.write_table(*(f"{name} | nightly | alone | printf {name} >>ran; false" for name in "abc"))
        for minutes in [0, 0, 9, 0]:
            self.check("--tier nightly", f"MINUTES={minutes}")
        self.assertEqual((self.directory / "ran").read_text(), "abcabc")

    def test_missed_timing_is_reported_and_passes(self):
        self.write_table(f"a | nightly | alone | . {ROOT}/tests/lib.sh; report_timing p99 7 5 ms")
        summary = ["a passed", "timing: p99: 7 ms (goal 5 ms) missed"]
        self.assertEqual(self.check("--tier nightly"), (0, summary))

    def test_parallel_suites_overlap_and_an_alone_suite_waits(self):
        self.write_table(
            "a | ci | parallel | touch a; until [ -e b ]; do sleep 0.1; done",
            "b | ci | parallel | touch b; until [ -e a ]; do sleep 0.1; done",
            "c | ci | background | sleep 1; touch c",
            "d | ci | alone | test -e c",
        )
        self.assertEqual(self.check("--tier ci")[0], 0)

    def test_changed_paths_select_suites(self):
        self.write_table("a | ci | alone | true", " web/ docs/", "b | ci | alone | true")
        self.shell("mkdir web && echo 1 >web/old")
        self.commit()
        for change, env, expected in [
            ("touch other", "CI_BASE=HEAD", "a not selected"),
            ("touch other", "", "a passed"),
            ("touch other", "CI_BASE=" + "0" * 40, "a passed"),
            ("touch web/new", "CI_BASE=HEAD", "a passed"),
            ("git mv web/old moved", "CI_BASE=HEAD", "a passed"),
            ("touch Cargo.lock", "CI_BASE=HEAD", "a passed"),
        ]:
            with self.subTest(change=change, env=env):
                self.shell(f"git reset --hard && git clean -fd && {change}")
                self.assertEqual(self.check("--tier ci", env), (0, [expected, "b passed"]))

    def test_concurrently_runs_all_commands_and_fails_if_one_does(self):
        result = self.shell(f". {ROOT}/tests/lib.sh; concurrently 1 'exit 255' 'echo second'")
        self.assertNotEqual(result.returncode, 0)
        self.assertIn("\nsecond\n", result.stdout)

    def test_tool_is_installed_once_per_version(self):
        result = self.shell(f""". {ROOT}/tests/lib.sh
            installer() {{ sleep 0.2 && mkdir "$TOOL" && cat "$1" >>installed; }}
            for version in 1 2; do
                echo $version >requirements
                install_tool a installer requirements &
                install_tool a installer requirements
                wait
            done
            cat installed
            install_tool b false""")
        self.assertEqual((result.returncode, result.stdout), (77, "1\n2\n"), result.stderr)

    def test_every_injected_fault_has_a_tier(self):
        faults = re.findall(r'^    \w+ = "([a-z-]+)",$', Path("src/faults/lib.rs").read_text(), re.M)
        section = Path("CONTRIBUTING.md").read_text().partition("### Injected faults")[2].partition("###")[0]
        self.assertIn("skip-fsync", faults)
        self.assertCountEqual(re.findall(r"`(\w+-[\w-]+)`", section), faults)

    def test_table_names_existing_files(self):
        for suite in runner.read_table():
            self.assertIn(suite.tier, [*runner.TIERS, "manual"])
            self.assertIn(suite.schedule, ["build", "alone", "serial", "parallel", "background"])
            self.assertTrue(shutil.which(suite.command.split()[0]), suite.command)
            for path in suite.paths + runner.SHARED_INPUTS:
                self.assertTrue(Path(path).exists(), path)


unittest.main()
