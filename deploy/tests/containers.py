"""Runs images from deploy/docker/Dockerfile without a container engine.

An Image is a file tree and its run settings. A Container runs one as process 1 of new mount, PID,
UTS and network namespaces, in a chroot, with the image's user. There are no cgroups and no seccomp
filter. The base layer is not Debian slim, but a subset of it that is copied from this machine.
"""

import json
import os
import re
import shlex
import shutil
import signal
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

from harness import BIN, ROOT, TIMEOUT_SECONDS, Process, run, until

DOCKERFILE = ROOT / "deploy/docker/Dockerfile"
BASE_IMAGE = "docker.io/library/debian:bookworm-slim"
# All of these are in BASE_IMAGE.
BASE_PROGRAMS = (
    "bash cat chmod chown cmp cp env getent grep id install ls mv od rm setpriv sh sleep sync "
    "timeout tr"
).split()
BASE_LIBRARIES = re.compile(r"(ld-linux.*|libc|libdl|libm|libgcc_s|libstdc\+\+)\.so\.\d+")
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


@dataclass
class Image:
    # Directories, from the top layer down.
    layers: list
    entrypoint: list = field(default_factory=list)
    command: list = field(default_factory=list)
    env: dict = field(default_factory=dict)
    user: str = "0:0"
    workdir: str = "/"
    volumes: list = field(default_factory=list)
    healthcheck: list = None

    def init_volume(self, volume, target):
        """Gives an empty volume the owner and mode of the image's directory, as Docker does."""
        sources = [layer / target.lstrip("/") for layer in self.layers]
        source = next(filter(Path.exists, sources), None)
        if source and not any(volume.iterdir()):
            os.chown(volume, source.stat().st_uid, source.stat().st_gid)
            shutil.copymode(source, volume)


def libraries(program):
    # ldd fails for a static program.
    output = run("ldd", program, check=False).stdout
    return [Path(path) for path in re.findall(r"(/\S+) \(0x", output)]


def install(source, root, target):
    run("install", "-D", source, root / str(target).lstrip("/"))


def install_library(library, root):
    """An image has no ld.so.cache, so its loader only searches the system's directories."""
    is_system = str(library).startswith(("/lib", "/usr/lib"))
    install(library, root, library if is_system else f"/usr/lib/{library.name}")


def host_layer(root, *names):
    """Creates an image layer with programs of this machine and their libraries."""
    programs = [shutil.which(name) for name in names]
    assert all(programs), f"one of these programs is not installed: {names}"
    for name, program in zip(names, programs):
        install(program, root, f"/bin/{name}")
    for library in {path for program in programs for path in libraries(program)}:
        install_library(library, root)
    return root


def base_layer(root):
    host_layer(root, *BASE_PROGRAMS)
    for name in ("boomerang", "boomtool", "boomerang-worker", "boomerang-postgres"):
        for library in libraries(BIN / name):
            assert BASE_LIBRARIES.fullmatch(library.name), f"{name}: {BASE_IMAGE} lacks {library}"
            install_library(library, root)
    run("install", "-d", "-m", "1777", root / "tmp")
    return root


def stages():
    """Returns the Dockerfile's instructions as {stage: [(keyword, arguments)]}."""
    text = re.sub(r"^#.*\n", "", DOCKERFILE.read_text(), flags=re.M).replace("\\\n", " ")
    # Instructions before the first stage are under None.
    result = {None: (stage := [])}
    for keyword, arguments in re.findall(r"^(\S+) +(.*)", text, re.M):
        if keyword == "FROM":
            stage = result[arguments.split()[-1]] = []
        stage.append((keyword, arguments))
    return result


def run_tarball_stage(tarball, root):
    """Runs the stage `tarball` with this machine's tools, in the context that a release gives it."""
    _, workdir, copy, (keyword, command) = stages()["tarball"]
    assert (workdir[0], copy, keyword) == ("WORKDIR", ("COPY", ". ."), "RUN"), "unsupported stage"
    context = shutil.copytree(DOCKERFILE.parent, root / workdir[1].lstrip("/"))
    shutil.copy(tarball, context / "boomerang.tar.gz")
    run("sh", "-c", command.replace(" /", f" {root}/"), cwd=context)


def build_images(directory, tarball=None):
    """Builds the final stages, with the programs in `tarball`, or else those in BIN.

    Returns {stage: Image}. Also sets the umask, because other users must read what tests create.
    """
    os.umask(0o022)
    base = base_layer(directory / "base")
    if tarball:
        run_tarball_stage(tarball, directory / "build")
    else:
        run(ROOT / "deploy/docker/stage.sh", BIN, directory / "build/stage")
    images = {}
    for name in ("worker", "server"):
        image = images[name] = Image([directory / name, base])
        for keyword, arguments in stages()[name]:
            apply_instruction(image, keyword, arguments, directory)
    return images


def apply_instruction(image, keyword, arguments, directory):
    match keyword:
        case "FROM":
            assert arguments.split()[0] == BASE_IMAGE, f"the tests imitate only {BASE_IMAGE}"
        case "COPY":
            *flags, source, target = arguments.split()
            flags = dict(flag.split("=") for flag in flags)
            target = image.layers[0] / target.lstrip("/")
            source = directory / flags.pop("--from") / source.lstrip("/")
            shutil.copytree(source, target, copy_function=os.link, dirs_exist_ok=True)
            if "--chown" in flags:
                run("chown", "-R", flags.pop("--chown"), target)
            assert not flags, f"unsupported flags of COPY: {flags}"
        case "ENV":
            image.env.update(word.split("=", 1) for word in shlex.split(arguments))
        case "USER":
            image.user = arguments
        case "WORKDIR":
            image.workdir = arguments
        case "VOLUME":
            image.volumes += json.loads(arguments)
        case "HEALTHCHECK":
            image.healthcheck = json.loads(arguments.split(" CMD ")[1])
        case "ENTRYPOINT":
            image.entrypoint = json.loads(arguments)
        case "CMD":
            image.command = json.loads(arguments)
        case "LABEL" | "EXPOSE":
            pass
        case _:
            raise AssertionError(f"a final stage cannot use {keyword}")


class NetworkNamespace:
    def __init__(self, add_cleanup):
        script = "ip link set lo up && echo ready && exec sleep infinity"
        holder = Process(add_cleanup, "unshare", "--net", "sh", "-c", script)
        output = until("a network namespace", holder.output)
        assert output == "ready\n", output
        self.pid = holder.child.pid
        # Prefix of a command that runs in the namespace.
        self.enter = ["nsenter", f"--net=/proc/{self.pid}/ns/net"]

    def ip(self, *commands):
        run(*self.enter, "ip", "-batch", "-", input="\n".join(commands) + "\n")


class Network:
    """A bridge with one namespace per host name, in a range that Docker uses by default.

    The bridge is in the namespace `gateway`, which plays the machine that runs the containers.
    """

    GATEWAY = "172.18.0.1"

    def __init__(self, add_cleanup, names):
        self.gateway = NetworkNamespace(add_cleanup)
        self.gateway.ip(
            "link add name br0 up type bridge", f"address add {self.GATEWAY}/16 dev br0"
        )
        self.namespaces, self.addresses = {}, {}
        for number, name in enumerate(names, 2):
            namespace = self.namespaces[name] = NetworkNamespace(add_cleanup)
            self.addresses[name] = f"172.18.0.{number}"
            self.gateway.ip(
                f"link add name veth{number} type veth peer name eth0 netns {namespace.pid}",
                f"link set veth{number} master br0 up",
            )
            namespace.ip(f"address add {self.addresses[name]}/16 dev eth0", "link set eth0 up")


class Container:
    """A running image.

    `directory` holds the container's temporary files. `mounts` is a list of (source, target,
    read-only). `hosts` maps names to addresses. Without `network`, there is only loopback.
    """

    def __init__(
        self, add_cleanup, directory, image, name, *, entrypoint=None, command=None, env=None,
        user=None, capabilities=(), mounts=(), read_only=False, network=None, hosts=None,
    ):
        self.image, self.name = image, name
        directory = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=directory))
        self.root = directory / "overlay/root"
        uid, gid = (user or image.user).split(":")
        env = {"PATH": PATH, **image.env, **(env or {})}
        bounding_set = ",".join(["-all", *(f"+{name.lower()}" for name in capabilities)])
        self._launch = [
            *("chroot", self.root, "/bin/setpriv", f"--reuid={uid}", f"--regid={gid}"),
            *("--clear-groups", "--no-new-privs", f"--bounding-set={bounding_set}"),
            # A change of user would otherwise cancel `unshare --kill-child`.
            "--pdeathsig=keep",
            *("/bin/env", "-i", "-C", image.workdir, *(f"{key}={env[key]}" for key in env)),
        ]
        if command is None:
            command = image.command if entrypoint is None else []
        entrypoint = image.entrypoint if entrypoint is None else entrypoint

        self._hosts_file = directory / "hosts"
        self.set_hosts(hosts or {})
        mounts = [*mounts, (self._hosts_file, "/etc/hosts", True)]
        mounts += [(Path(device), device, False) for device in ("/dev/null", "/dev/urandom")]
        for target in set(image.volumes) - {target for _, target, _ in mounts}:
            volume = Path(tempfile.mkdtemp(dir=directory))
            image.init_volume(volume, target)
            mounts.append((volume, target, False))

        script = [
            # /proc still shows the PID outside the namespace.
            "read -r pid _ </proc/self/stat",
            "mkdir overlay && mount -t tmpfs tmpfs overlay && cd overlay && mkdir upper work root",
            f"mount -t overlay -o lowerdir={':'.join(map(str, image.layers))},"
            "upperdir=upper,workdir=work overlay root",
            "mkdir root/proc && mount -t proc proc root/proc",
        ]
        for source, target, is_read_only in sorted(mounts, key=lambda mount: mount[1]):
            assert source.exists(), f"{name} mounts {source}, which does not exist"
            source, is_dir = shlex.quote(str(source)), source.is_dir()
            script += [
                f"mkdir -p root{target}" if is_dir else f"install -D /dev/null root{target}",
                f"mount -o bind,{'ro' if is_read_only else 'rw'} {source} root{target}",
            ]
        script += ["mount -o remount,bind,ro root"] if read_only else []
        script += [f"hostname {name}", "echo $pid >../pid", 'exec "$@"']
        pid_file = directory / "pid"
        pid_file.touch()
        self.network = network or NetworkNamespace(add_cleanup)
        self.process = Process(
            add_cleanup,
            *self.network.enter,
            *("unshare", "--mount", "--pid", "--uts", "--fork", "--kill-child"),
            # `sh -e` ignores a failure before `&&`, so each command gets its own line.
            *("sh", "-ec", "\n".join(script).replace(" && ", "\n"), "sh"),
            *self._launch, *entrypoint, *command,
            cwd=directory,
        )
        until(f"{name} to start", lambda: not self.is_running() or pid_file.read_text())
        assert pid_file.read_text(), self.log()
        self.pid = int(pid_file.read_text())

    def set_hosts(self, hosts):
        """Replaces the names that the container can resolve."""
        hosts = {"localhost": "127.0.0.1", **hosts}
        self._hosts_file.write_text("".join(f"{hosts[host]} {host}\n" for host in hosts))

    def is_running(self):
        return self.process.child.poll() is None

    def log(self):
        return "\n".join([f"--- log of {self.name}", *self.process.output().splitlines()[-40:]])

    def exec_command(self, *command):
        """Returns a command line that runs `command` in the container, like `docker exec`."""
        if command[0] == "boomtool":
            # The default is too short for debug builds on a busy machine.
            command = ["boomtool", "--request-timeout=60s", *command[1:]]
        enter = ["nsenter", f"--target={self.pid}", "--mount", "--pid", "--uts", "--net"]
        return [*enter, *self._launch, *command]

    def exec(self, *command, **options):
        return run(*self.exec_command(*command), **options)

    def wait_until_healthy(self):
        def is_healthy():
            assert self.is_running(), f"{self.name} has exited\n{self.log()}"
            result = self.exec(*self.image.healthcheck, check=False)
            if result.returncode != 0:
                raise OSError(result.stderr)
            return True

        until(f"{self.name} to be healthy", is_healthy)

    def wait(self):
        """Returns the exit code."""
        return self.process.child.wait(TIMEOUT_SECONDS)

    def terminate(self):
        """Sends SIGTERM to process 1 only, like `docker stop`."""
        if self.is_running():
            os.kill(self.pid, signal.SIGTERM)


def print_logs_on_failure(test):
    """Decorates a test method. If it fails, prints the logs of `self.containers`."""

    def wrapper(self):
        try:
            test(self)
        except Exception:
            for container in self.containers:
                print(container.log())
            raise

    return wrapper
