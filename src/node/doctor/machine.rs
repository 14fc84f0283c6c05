//! Checks of the clock, resource limits and ports.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::process::Command;

use boomerang_base::clock::Clock;
use boomerang_base::held_clock::HELD_CLOCK_ADVICE;
use boomerang_core::time_format::format_instant;
use boomerang_dispatch::flags::allowed_priority;
use tokio::net::TcpSocket;

use super::{Finding, Status, Target};
use crate::{file_limits, last_run, os};

pub(super) const CLOCK_FIX: &str =
    "synchronize the clock with NTP, for example with chrony or 'timedatectl set-ntp true'";

/// `timedatectl` reports the kernel's status, whichever NTP client maintains it. Calling `adjtimex`
/// directly would need `unsafe`.
pub(super) fn clock(target: &Target) -> Vec<Finding> {
    const NAME: &str = "clock";
    let settings = &target.settings;
    let now_ms = settings.system_clock().now_ms();
    if let Some(last_run_ms) = last_run::implausibly_old(settings, now_ms) {
        let [now, last_run] = [now_ms, last_run_ms].map(format_instant);
        let detail = format!("{now} is far ahead of the last run ({last_run}), so delivery pauses");
        return vec![Finding::warning(NAME, detail, HELD_CLOCK_ADVICE)];
    }
    let args = ["show", "--property=NTPSynchronized", "--value"];
    let output = Command::new("timedatectl").args(args).output();
    let stdout = output.map(|output| output.stdout).unwrap_or_default();
    vec![match String::from_utf8_lossy(&stdout).trim() {
        "yes" => Finding::ok(NAME, "synchronized"),
        "no" => Finding::warning(NAME, "not synchronized; tasks fire early or late", CLOCK_FIX),
        // This is normal in a container, where a warning could never be fixed.
        _ => Finding::ok(NAME, "not checked, because 'timedatectl' does not work here"),
    }]
}

pub(super) fn open_files(target: &Target) -> Vec<Finding> {
    const NAME: &str = "open files";
    let fix = "raise the hard limit to 65536 or more: 'ulimit -n' in a shell, LimitNOFILE in a \
               systemd unit, or '--ulimit nofile' for Docker";
    let settings = &target.settings;
    let (owner, limit) = match target.running_pid.and_then(os::open_file_limit) {
        Some(limit) => ("the running node's", limit),
        None => ("this process's", file_limits::raise_limit()),
    };
    let mut reduced = settings.clone();
    if let Err(error) = file_limits::fit(&mut reduced, limit) {
        return vec![Finding::failed(NAME, error, fix)];
    }
    // Each is a pair of connections and callbacks in flight.
    let [wanted, allowed] = [settings, &reduced]
        .map(|settings| (settings.server.connections.total, settings.dispatch.in_flight_max));
    let detail = format!(
        "{owner} limit of {limit} allows {} of {} connections and {} of {} callbacks in flight",
        allowed.0, wanted.0, allowed.1, wanted.1
    );
    let status = if allowed == wanted { Status::Ok } else { Status::Warning };
    vec![Finding::new(status, NAME, detail, fix)]
}

pub(super) fn memory(target: &Target) -> Vec<Finding> {
    const NAME: &str = "memory";
    let limit = target.settings.memory;
    vec![match limit.lower_available_mib() {
        None => Finding::ok(NAME, format!("the node may use {limit}")),
        Some(available) => Finding::warning(
            NAME,
            format!("the node may use {limit}, but only {available} MiB are available"),
            "give the node more memory, or lower --memory-max",
        ),
    }]
}

pub(super) fn timer_priority(target: &Target) -> Vec<Finding> {
    const NAME: &str = "timer priority";
    let Some(priority) = target.timer_thread_priority else {
        return vec![Finding::ok(NAME, "normal, because --timer-thread-priority is not set")];
    };
    let fix = format!(
        "set LimitRTPRIO={priority} in the systemd unit, grant CAP_SYS_NICE, or remove \
         --timer-thread-priority"
    );
    vec![match (allowed_priority(priority), target.running_pid) {
        (Ok(_), _) => Finding::ok(NAME, format!("real-time priority {priority} is permitted")),
        // The node would not have started without its priority.
        (Err(_), Some(_)) => Finding::warning(
            NAME,
            "not permitted for this process, but the running node may have other limits",
            fix,
        ),
        (Err(error), None) => Finding::failed(NAME, error, fix),
    }]
}

pub(super) fn ports(target: &Target) -> Vec<Finding> {
    let listeners = target.settings.listeners().into_iter();
    listeners.map(|(flag, address)| port(flag, address, target.running_pid)).collect()
}

fn port(flag: &str, address: SocketAddr, running_pid: Option<u32>) -> Finding {
    let Err(error) = try_bind(address) else {
        return Finding::ok(flag, format!("{address} is free"));
    };
    let port = address.port();
    let fix = match error.kind() {
        ErrorKind::AddrInUse => {
            let detail = match running_pid.map(|pid| os::listens_on(pid, port)) {
                Some(Some(true)) => "is in use by this node",
                Some(None) => "is in use, presumably by this node",
                Some(Some(false)) | None => {
                    return Finding::failed(
                        flag,
                        format!("{address} is in use by another process"),
                        format!(
                            "stop the process that 'ss -ltnp sport = :{port}' shows, or change \
                             {flag}"
                        ),
                    );
                }
            };
            return Finding::ok(flag, format!("{address} {detail}"));
        }
        ErrorKind::PermissionDenied => {
            "use a port above 1023, or grant CAP_NET_BIND_SERVICE".to_owned()
        }
        _ => format!("set {flag} to an address that 'ip address' shows, or to 0.0.0.0:{port}"),
    };
    Finding::failed(flag, format!("cannot listen on {address}: {error}"), fix)
}

/// Binds without listening. With `SO_REUSEADDR`, that fails if another socket listens there, but
/// does not keep a starting node from listening.
fn try_bind(address: SocketAddr) -> io::Result<()> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.bind(address)
}
