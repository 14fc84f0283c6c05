//! The environment that test machines run in. Each machine gets its own network namespace and disk
//! image. If namespaces are not permitted, all share the loopback interface and the local disk.
//!
//! Hosts 1 to `nodes` run the nodes, `nodes + 1` runs etcd, and `nodes + 2` is the test process,
//! with the clients and receivers.

use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use boomerang_core::locks::Mutex;
use boomerang_testkit::ReservedAddress;
use tappers::{Interface, Tun};

use super::cleanup::{ProcessTag, TestRun, try_lock};
use super::links::{Host, Links};
use super::switch::{MTU, Port, VirtualSwitch};

/// Every machine, including the test process, has an address `10.77.K.n`. K is unique to the test
/// run.
const NETWORK_PREFIX: [u8; 2] = [10, 77];
const CLIENTS_OCTET: u8 = 200;
const ETCD_OCTET: u8 = 100;
/// Transmit queue length of each TUN device, in packets. If the queue overflows, the kernel drops
/// packets even though no fault is active.
const TX_QUEUE_LEN: u32 = 5_000;
/// Size of a node's disk: large enough for a test run, and small enough to fill within a second.
const DISK_SIZE: &str = "768M";
/// File name of the disk image copy taken at a power cut. The copy then replaces the original.
const POWER_CUT_IMAGE: &str = "image.cut";

pub enum Environment {
    Namespaces(Namespaces),
    Loopback(Loopback),
}

pub struct Namespaces {
    pub switch: VirtualSwitch,
    /// Tags the commands that create and mount disks, so that cleanup can kill them.
    tag: ProcessTag,
    subnet: u8,
    nodes: usize,
    /// Keeps other test runs from using the same subnet.
    _subnet_lock: UnixListener,
    /// Why the machines use plain directories instead of disk images. `None` if they have disk
    /// images.
    pub no_disks_reason: Option<String>,
}

pub struct Loopback {
    /// Why namespaces are not used.
    pub reason: String,
    /// Listen addresses, reserved so that no other process binds them.
    addresses: Mutex<Vec<ReservedAddress>>,
}

impl Environment {
    /// Creates a namespace for each node and one for etcd, and connects them to the test process.
    /// Falls back to loopback if that fails.
    pub fn create(run: &TestRun, nodes: usize, seed: u64) -> Self {
        match Namespaces::create(run, nodes, seed) {
            Ok(namespaces) => Environment::Namespaces(namespaces),
            Err(error) => Self::loopback(error.to_string()),
        }
    }

    pub fn loopback(reason: impl Into<String>) -> Self {
        Environment::Loopback(Loopback { reason: reason.into(), addresses: Mutex::default() })
    }

    pub fn switch(&self) -> Option<&VirtualSwitch> {
        match self {
            Environment::Namespaces(namespaces) => Some(&namespaces.switch),
            Environment::Loopback(_) => None,
        }
    }

    /// The address at which nodes can reach receivers in the test process.
    pub fn receiver_host(&self) -> IpAddr {
        match self {
            Environment::Namespaces(namespaces) => namespaces.address(namespaces.nodes + 2).into(),
            Environment::Loopback(_) => Ipv4Addr::LOCALHOST.into(),
        }
    }

    /// Returns a listen address on `host` that stays reserved for the whole test run. On loopback,
    /// `port` is ignored.
    pub fn listen_address(&self, host: Host, port: u16) -> io::Result<String> {
        match self {
            Environment::Namespaces(namespaces) => {
                Ok(format!("{}:{port}", namespaces.address(host)))
            }
            Environment::Loopback(loopback) => {
                let reserved = ReservedAddress::reserve()?;
                let address = reserved.to_string();
                loopback.addresses.lock().push(reserved);
                Ok(address)
            }
        }
    }

    /// Builds a command that runs `program` on `host`. `nsenter` execs the program, so the child's
    /// PID is the program's PID.
    pub fn command(&self, run: &TestRun, host: Host, program: &Path) -> Command {
        let mut command = match self {
            Environment::Namespaces(_) => {
                // `ip netns exec` would give the process its own copy of all mounts, which would
                // prevent detaching any disk.
                let mut command = Command::new("nsenter");
                command
                    .arg(format!("--net=/run/netns/{}", run.namespace(&host.to_string())))
                    .arg(program);
                command
            }
            Environment::Loopback(_) => Command::new(program),
        };
        run.tag_command(&mut command);
        command
    }

    /// Creates a machine's disk inside `dir` and returns its mount point.
    pub fn create_disk(&self, dir: &Path) -> io::Result<PathBuf> {
        let disk = dir.join("disk");
        std::fs::create_dir_all(&disk)?;
        if let Some(tag) = self.disk_tag() {
            let image = dir.join("image");
            create_image(tag, &image)?;
            mount(tag, &image, &disk)?;
        }
        Ok(disk)
    }

    /// Simulates a power cut by discarding the unsynced writes on a machine's disk. No process may
    /// be using the disk.
    pub fn discard_unsynced_writes(&self, dir: &Path) -> io::Result<()> {
        let Some(tag) = self.disk_tag() else {
            return Err(io::Error::other("the machines have no disk images"));
        };
        let copy = dir.join(POWER_CUT_IMAGE);
        // Copy the image before unmounting, so that the copy holds only what the file system has
        // flushed so far. Unmounting flushes the remaining writes to the original image, which the
        // copy then replaces.
        let copy_result = run_command(
            tag,
            Command::new("cp").arg("--sparse=always").arg(dir.join("image")).arg(&copy),
        )
        .and_then(|_| run_command(tag, Command::new("umount").arg(dir.join("disk"))));
        if let Err(error) = copy_result {
            // The disk is unchanged. Remove the copy so that a later mount does not use it.
            let _ = std::fs::remove_file(copy);
            return Err(error);
        }
        self.ensure_mounted(dir)
    }

    /// Mounts a machine's disk unless it is already mounted. A node must not start without its
    /// disk: it would find an empty directory at the mount point, as if it had been wiped.
    pub fn ensure_mounted(&self, dir: &Path) -> io::Result<()> {
        let Some(tag) = self.disk_tag() else { return Ok(()) };
        let image = dir.join("image");
        let copy = dir.join(POWER_CUT_IMAGE);
        let disk = dir.join("disk");
        if is_mounted(&disk)? {
            return Ok(());
        }
        // Complete a pending power cut: the copy has not replaced the image yet.
        if copy.exists() {
            std::fs::rename(copy, &image)?;
        }
        mount(tag, &image, &disk)?;
        if is_mounted(&disk)? { Ok(()) } else { Err(io::Error::other("the disk is not mounted")) }
    }

    /// The process tag for disk commands. `None` if the machines have no disk images.
    fn disk_tag(&self) -> Option<&ProcessTag> {
        match self {
            Environment::Namespaces(namespaces) if namespaces.no_disks_reason.is_none() => {
                Some(&namespaces.tag)
            }
            _ => None,
        }
    }

    pub fn has_disks(&self) -> bool {
        self.disk_tag().is_some()
    }
}

impl Namespaces {
    fn create(run: &TestRun, nodes: usize, seed: u64) -> io::Result<Self> {
        let tag = run.tag();
        let (subnet, subnet_lock) = reserve_subnet(&tag)?;
        let links = Links::healthy(nodes);
        let mut ports = Vec::new();
        for host in 1..=nodes + 2 {
            let port = create_port(run, subnet, host, nodes)?;
            ports.push(port);
        }
        let switch = VirtualSwitch::connect(ports, links, seed)?;
        let no_disks_reason =
            probe_disk_support(&tag, run.dir()).err().map(|error| error.to_string());
        Ok(Self { switch, tag, subnet, nodes, _subnet_lock: subnet_lock, no_disks_reason })
    }

    fn address(&self, host: Host) -> Ipv4Addr {
        address(self.subnet, host, self.nodes)
    }
}

fn address(subnet: u8, host: Host, nodes: usize) -> Ipv4Addr {
    let last_octet = match host {
        host if host == nodes + 1 => ETCD_OCTET,
        host if host == nodes + 2 => CLIENTS_OCTET,
        host => u8::try_from(host).expect("the host number fits in one byte"),
    };
    Ipv4Addr::new(NETWORK_PREFIX[0], NETWORK_PREFIX[1], subnet, last_octet)
}

/// Finds and reserves a /24 subnet that is unused on this computer. Returns its third octet and the
/// lock.
fn reserve_subnet(tag: &ProcessTag) -> io::Result<(u8, UnixListener)> {
    let used_addresses = run_command(tag, Command::new("ip").args(["-o", "-4", "addr", "show"]))?;
    let is_free = |subnet: &u8| {
        !used_addresses.contains(&format!(" {}.{}.{subnet}.", NETWORK_PREFIX[0], NETWORK_PREFIX[1]))
    };
    (1..=250)
        .filter(is_free)
        .find_map(|subnet| Some((subnet, try_lock(&format!("net-{subnet}")).ok()?)))
        .ok_or_else(|| {
            io::Error::other(format!(
                "no free subnet of the form {}.{}.K.0/24",
                NETWORK_PREFIX[0], NETWORK_PREFIX[1]
            ))
        })
}

/// Creates a machine's namespace and TUN device. The test process's device stays in the current
/// namespace.
fn create_port(run: &TestRun, subnet: u8, host: Host, nodes: usize) -> io::Result<Port> {
    let device = format!("bj{subnet}-{host}");
    let address = address(subnet, host, nodes);
    let tun = Tun::new_named(Interface::new(&device)?).map_err(|error| {
        io::Error::new(error.kind(), format!("cannot create a TUN device: {error}"))
    })?;
    let mut ip_command = Command::new("ip");
    if host != nodes + 2 {
        let namespace = run.namespace(&host.to_string());
        ip(
            &run.tag(),
            Command::new("ip"),
            &format!("netns add {namespace}\nlink set {device} netns {namespace}\n"),
        )?;
        ip_command.args(["-n", &namespace]);
    }
    let setup = format!(
        "link set lo up\naddr add {address}/24 dev {device}\nlink set {device} mtu {MTU} \
         txqueuelen {TX_QUEUE_LEN} addrgenmode none up\n"
    );
    ip(&run.tag(), ip_command, &setup)?;
    Ok(Port { host, address, tun })
}

/// Runs `lines` as one batch of `ip` commands.
fn ip(tag: &ProcessTag, mut command: Command, lines: &str) -> io::Result<()> {
    tag.apply(&mut command);
    command
        .args(["-batch", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = command
        .spawn()
        .map_err(|error| io::Error::new(error.kind(), format!("iproute2: {error}")))?;
    child.stdin.take().expect("stdin is piped").write_all(lines.as_bytes())?;
    let output = child.wait_with_output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("ip: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

/// Runs `command` and returns its stdout, or an error if it fails. The command is tagged so that
/// cleanup kills it; otherwise, anything it created after cleanup would leak.
fn run_command(tag: &ProcessTag, command: &mut Command) -> io::Result<String> {
    tag.apply(command);
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.stdin(Stdio::null()).output();
    let output =
        output.map_err(|error| io::Error::new(error.kind(), format!("{program}: {error}")))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(io::Error::other(format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

/// Creates an ext4 file system in a file. Unlike a directory, it can be filled and can lose
/// unsynced writes.
fn create_image(tag: &ProcessTag, image: &Path) -> io::Result<()> {
    run_command(tag, Command::new("truncate").args(["-s", DISK_SIZE]).arg(image))?;
    let lazy_init_options = "lazy_itable_init=1,lazy_journal_init=1";
    run_command(
        tag,
        Command::new("mkfs.ext4").args(["-q", "-m", "0", "-E", lazy_init_options]).arg(image),
    )
    .map(drop)
}

fn mount(tag: &ProcessTag, image: &Path, mount_point: &Path) -> io::Result<()> {
    // commit=300 delays periodic journal commits by minutes, so only a sync makes writes durable.
    run_command(
        tag,
        Command::new("mount").args(["-o", "loop,noatime,commit=300"]).arg(image).arg(mount_point),
    )
    .map(drop)
}

/// Whether `mount_point` is a mount point, that is, on a different device than its parent.
fn is_mounted(mount_point: &Path) -> io::Result<bool> {
    let parent = mount_point
        .parent()
        .ok_or_else(|| io::Error::other("the mount point has no parent directory"))?;
    Ok(mount_point.metadata()?.dev() != parent.metadata()?.dev())
}

fn probe_disk_support(tag: &ProcessTag, dir: &Path) -> io::Result<()> {
    let image = dir.join("probe.image");
    let mount_point = dir.join("probe");
    std::fs::create_dir_all(&mount_point)?;
    create_image(tag, &image)?;
    mount(tag, &image, &mount_point)?;
    run_command(tag, Command::new("umount").arg(&mount_point))?;
    std::fs::remove_file(image)
}
