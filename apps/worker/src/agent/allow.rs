//! The allowlists that restrict what the agent runs. Any client that can submit jobs to the agent's
//! queues can run whatever these lists allow.

use boomerang_wire::proto;

use super::Result;
use super::exec::User;

#[derive(Default, clap::Args)]
#[command(next_help_heading = "Allowlists (a pattern is an exact name, or a prefix followed by *)")]
pub(super) struct Allowlist {
    /// Allow any shell command or program, with any environment variables
    #[arg(long, env = "BOOMERANG_WORKER_ALLOW_SHELL", value_parser = clap::builder::BoolishValueParser::new())]
    pub allow_shell: bool,
    /// Allow these programs, with any arguments
    #[arg(
        long,
        env = "BOOMERANG_WORKER_ALLOW_COMMAND",
        value_name = "PATTERN",
        value_delimiter = ','
    )]
    pub allow_command: Vec<String>,
    /// Environment variables that jobs may set for programs allowed by --allow-command
    #[arg(long, env = "BOOMERANG_WORKER_ALLOW_ENV", value_name = "PATTERN", value_delimiter = ',')]
    pub allow_env: Vec<String>,
    /// Allow these container images, with any command and environment variables
    #[arg(
        long,
        env = "BOOMERANG_WORKER_ALLOW_IMAGE",
        value_name = "PATTERN",
        value_delimiter = ','
    )]
    pub allow_image: Vec<String>,
    /// Users that jobs may run as; if set, commands run as root only if root is listed
    #[arg(
        long,
        env = "BOOMERANG_WORKER_ALLOW_USER",
        value_name = "PATTERN",
        value_delimiter = ','
    )]
    pub allow_user: Vec<String>,
    /// User for commands that do not specify one (default: the agent's user)
    #[arg(long, env = "BOOMERANG_WORKER_DEFAULT_USER", value_name = "USER", value_parser = parse_user)]
    pub default_user: Option<User>,
}

fn parse_user(name: &str) -> Result<User> {
    crate::os::require_linux("choosing a command's user")?;
    User::find(name).ok_or_else(|| format!("user '{name}' does not exist").into())
}

impl Allowlist {
    pub fn is_empty(&self) -> bool {
        !self.allow_shell && self.allow_command.is_empty() && self.allow_image.is_empty()
    }

    /// Checks everything about a job except its user.
    pub fn check(
        &self,
        command: &proto::JobCommand,
        container: Option<&proto::Container>,
    ) -> Result<()> {
        if let Some(name) = command.env.keys().find(|name| name.is_empty() || name.contains('=')) {
            return Err(format!("'{name}' is not a valid environment variable name").into());
        }
        match (container, command.argv.first()) {
            // NVIDIA's container runtime grants the GPUs that this variable names.
            (Some(_), _) if command.env.contains_key("NVIDIA_VISIBLE_DEVICES") => {
                Err("a job cannot set NVIDIA_VISIBLE_DEVICES; see the worker's --device".into())
            }
            (Some(container), _) => check_listed("image", &self.allow_image, &container.image),
            _ if self.allow_shell => Ok(()),
            (None, Some(program)) if command.shell.is_empty() => {
                check_listed("command", &self.allow_command, program)?;
                let is_relative_path = program.contains('/') && !program.starts_with('/');
                if is_relative_path && !command.working_dir.is_empty() {
                    return Err(format!(
                        "a job with the relative program path '{program}' cannot set a working \
                         directory; see --allow-command"
                    )
                    .into());
                }
                // Variables such as PATH, LD_PRELOAD and BASH_ENV could make an allowed program run
                // arbitrary code.
                command.env.keys().try_for_each(|name| check_listed("env", &self.allow_env, name))
            }
            _ => Err("this worker does not allow shell commands; see --allow-shell".into()),
        }
    }

    /// Resolves and checks the user that a command runs as. An empty `name` selects the default
    /// user. Returns `None` if the resolved user is the agent's own, so that no switch is needed.
    pub fn resolve_user(&self, name: &str, own_uid: u32) -> Result<Option<User>> {
        let user = if name.is_empty() { self.default_user } else { Some(parse_user(name)?) };
        let [uid, default_uid] =
            [user, self.default_user].map(|user| user.map_or(own_uid, |user| user.uid));
        // The default user needs no entry in the list, unless it is root and there is a list.
        if uid == 0 && (default_uid != 0 || !self.allow_user.is_empty()) {
            self.check_user("0").or_else(|_| self.check_user("root"))?;
        } else if uid != default_uid {
            self.check_user(name)?;
        }
        Ok(user.filter(|_| uid != own_uid))
    }

    pub fn check_user(&self, user: &str) -> Result<()> {
        check_listed("user", &self.allow_user, user)
    }
}

fn check_listed(kind: &str, patterns: &[String], name: &str) -> Result<()> {
    let matches = |pattern: &String| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix) && !name.split('/').any(|segment| segment == ".."),
        None => name == pattern,
    };
    if patterns.iter().any(matches) {
        return Ok(());
    }
    Err(format!("this worker does not allow '{name}'; see --allow-{kind}").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allowed_program_cannot_launch_others() {
        let allow_command = vec!["/opt/jobs/*".into(), "date".into()];
        let allowlist =
            Allowlist { allow_command, allow_env: vec!["TZ".into()], ..Default::default() };
        for (program, shell, variable, is_allowed) in [
            ("date", "", "TZ", true),
            ("/opt/jobs/backup", "", "TZ", true),
            ("/opt/jobs/../../bin/sh", "", "TZ", false),
            ("dates", "", "TZ", false),
            ("date", "", "LD_PRELOAD", false),
            ("date", "id", "TZ", false),
        ] {
            let env = [(variable.into(), "x".into())].into();
            let command = proto::JobCommand {
                argv: vec![program.into()],
                shell: shell.into(),
                env,
                ..Default::default()
            };
            assert_eq!(allowlist.check(&command, None).is_ok(), is_allowed, "{command:?}");
        }
    }

    #[test]
    fn working_dir_cannot_redirect_relative_program() {
        let allowlist = Allowlist {
            allow_command: vec!["bin/*".into(), "/opt/a".into(), "id".into()],
            ..Default::default()
        };
        for (program, dir, is_allowed) in
            [("bin/sh", "/", false), ("bin/a", "", true), ("/opt/a", "/", true), ("id", "/", true)]
        {
            let command = proto::JobCommand {
                argv: vec![program.into()],
                working_dir: dir.into(),
                ..Default::default()
            };
            assert_eq!(allowlist.check(&command, None).is_ok(), is_allowed, "{command:?}");
        }
    }

    #[test]
    fn root_must_be_listed_once_users_are_restricted() {
        for (agent_uid, list, default, requested, expected) in [
            (0, "", "", "", Some(0)),
            (0, "7", "", "", None),
            (0, "7", "", "00", None),
            (0, "7 root", "", "", Some(0)),
            (0, "7", "8", "", Some(8)),
            (0, "7", "8", "7", Some(7)),
            (0, "", "8", "root", None),
            (9, "7", "", "", Some(9)),
        ] {
            let allow_user = list.split_whitespace().map(String::from).collect();
            let allowlist =
                Allowlist { allow_user, default_user: User::find(default), ..Default::default() };
            let uid = allowlist
                .resolve_user(requested, agent_uid)
                .ok()
                .map(|user| user.map_or(agent_uid, |user| user.uid));
            assert_eq!(
                uid, expected,
                "agent {agent_uid}, list '{list}', default '{default}', requested '{requested}'"
            );
        }
    }
}
