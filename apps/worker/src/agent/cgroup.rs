//! Uses cgroup v2 to limit a job's resources and to reliably kill all its processes.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use boomerang_wire::proto;
use serde::{Deserialize, Serialize};

use super::Result;

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Cgroup(PathBuf);

impl Cgroup {
    /// Uses the agent's own cgroup as the parent of the job cgroups. Fails if that cgroup contains
    /// any process besides the agent.
    pub fn current() -> Result<Self> {
        crate::os::require_linux("limiting a command's resources")?;
        let memberships = fs::read_to_string("/proc/self/cgroup")?;
        let path = memberships
            .lines()
            .find_map(|line| line.strip_prefix("0::/"))
            .ok_or("cgroup v2 is not available")?;
        let own_cgroup = Self(Path::new("/sys/fs/cgroup").join(path));
        if own_cgroup.read("cgroup.procs").trim() != std::process::id().to_string() {
            return Err("the agent does not have a dedicated cgroup v2".into());
        }
        // A cgroup that contains processes cannot delegate controllers, so move the agent into a
        // child cgroup.
        own_cgroup.child("agent", &proto::Resources::default())?.enter()?;
        Self::parent(own_cgroup.0)
    }

    /// Prepares the cgroup at `path` to be the parent of the job cgroups.
    pub fn parent(path: PathBuf) -> Result<Self> {
        if !path.join("cgroup.subtree_control").exists() {
            return Err(format!("{} is not a cgroup v2 directory", path.display()).into());
        }
        let parent = Self(path);
        for controller in ["cpu", "memory"] {
            if let Err(error) = parent.write("cgroup.subtree_control", &format!("+{controller}")) {
                tracing::warn!(controller, %error, "cannot enable a cgroup controller; commands run without that limit");
            }
        }
        Ok(parent)
    }

    /// Creates a child cgroup with the limits in `resources`. Skips limits whose controller is not
    /// enabled.
    pub fn child(&self, name: &str, resources: &proto::Resources) -> Result<Self> {
        let child = Self(self.0.join(name));
        fs::create_dir_all(&child.0)
            .map_err(|error| format!("cannot create {}: {error}", child.0.display()))?;
        let mut limits = Vec::new();
        if resources.cpu_millis > 0 {
            // Quota and period in microseconds. The kernel's minimum quota is 1,000.
            limits.push((
                "cpu.max",
                format!("{} 100000", u64::from(resources.cpu_millis.max(10)) * 100),
            ));
        }
        if resources.memory_bytes > 0 {
            limits.push(("memory.max", resources.memory_bytes.to_string()));
            limits.extend([("memory.swap.max", "0".into()), ("memory.oom.group", "1".into())]);
        }
        for (file, value) in limits.iter().filter(|(file, _)| child.0.join(file).exists()) {
            child.write(file, value).inspect_err(|_| child.remove())?;
        }
        Ok(child)
    }

    pub fn enter(&self) -> Result<()> {
        self.write("cgroup.procs", "0")
    }

    /// Kills all processes in the cgroup. Does nothing before Linux 5.14.
    pub fn kill(&self) {
        let _ = self.write("cgroup.kill", "1");
    }

    pub fn is_populated(&self) -> bool {
        self.read("cgroup.events").contains("populated 1")
    }

    pub fn ran_out_of_memory(&self) -> bool {
        self.read("memory.events")
            .lines()
            .any(|line| line.strip_prefix("oom_kill ").is_some_and(|count| count != "0"))
    }

    pub fn remove(&self) {
        let _ = fs::remove_dir(&self.0);
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.0.join(file)).unwrap_or_default()
    }

    fn write(&self, file: &str, value: &str) -> Result<()> {
        let path = self.0.join(file);
        let written = fs::File::options()
            .write(true)
            .open(&path)
            .and_then(|mut file| file.write_all(value.as_bytes()));
        Ok(written
            .map_err(|error| format!("cannot write {value} to {}: {error}", path.display()))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_needs_are_written_as_limits() {
        let files = ["cpu.max", "memory.max", "memory.swap.max", "memory.oom.group"];
        for (cpu_millis, memory_bytes, expected) in [
            (1_500, 1 << 20, ["150000 100000", "1048576", "0", "1"]),
            // Raised to the kernel's minimum.
            (1, 0, ["1000 100000", "", "", ""]),
            (0, 4_096, ["", "4096", "0", "1"]),
        ] {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir(dir.path().join("job")).unwrap();
            files.iter().for_each(|file| fs::write(dir.path().join("job").join(file), "").unwrap());
            let resources = proto::Resources { cpu_millis, memory_bytes, ..Default::default() };
            let parent = Cgroup(dir.path().into());
            let job = parent.child("job", &resources).unwrap();
            assert_eq!(files.map(|file| job.read(file)), expected, "{files:?} for {resources:?}");
            let without_controllers = parent.child("bare", &resources).unwrap();
            assert_eq!(
                files.map(|file| without_controllers.read(file)),
                [""; 4],
                "no limit should be written without its controller"
            );
        }
    }
}
