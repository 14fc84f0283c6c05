//! What this agent runs. Whoever may submit to its queues chooses everything that is not restricted here.

use boomerang_wire::proto;

use super::Result;
use super::exec::User;

#[derive(Default, clap::Args)]
#[command(next_help_heading = "What may run (a pattern is a whole name, or a prefix and *)")]
pub(super) struct Allowed {
    /// Any shell line and any command, with any environment
    #[arg(long, env = "BOOMERANG_WORKER_ALLOW_SHELL", value_parser = clap::builder::BoolishValueParser::new())]
    pub allow_shell: bool,
    /// These programs, with any arguments
    #[arg(long, env = "BOOMERANG_WORKER_ALLOW_COMMAND", value_name = "PATTERN", value_delimiter = ',')]
    pub allow_command: Vec<String>,
    /// Variables that jobs may set for those programs
    #[arg(long, env = "BOOMERANG_WORKER_ALLOW_ENV", value_name = "PATTERN", value_delimiter = ',')]
    pub allow_env: Vec<String>,
    /// These images, with any command and environment
    #[arg(long, env = "BOOMERANG_WORKER_ALLOW_IMAGE", value_name = "PATTERN", value_delimiter = ',')]
    pub allow_image: Vec<String>,
    /// Users that jobs may name; with this list, commands run as root only if it is on it
    #[arg(long, env = "BOOMERANG_WORKER_ALLOW_USER", value_name = "PATTERN", value_delimiter = ',')]
    pub allow_user: Vec<String>,
    /// User of commands that name none (default: the agent's own)
    #[arg(long, env = "BOOMERANG_WORKER_DEFAULT_USER", value_name = "USER", value_parser = known_user)]
    pub default_user: Option<User>,
}

fn known_user(name: &str) -> Result<User> {
    User::find(name).ok_or_else(|| format!("there is no user '{name}'").into())
}

impl Allowed {
    pub fn is_nothing(&self) -> bool {
        !self.allow_shell && self.allow_command.is_empty() && self.allow_image.is_empty()
    }

    /// Checks all of a job but its user.
    pub fn check(&self, command: &proto::Command, container: Option<&proto::Container>) -> Result<()> {
        if let Some(name) = command.env.keys().find(|name| name.is_empty() || name.contains('=')) {
            return Err(format!("'{name}' is no name of a variable").into());
        }
        match (container, command.argv.first()) {
            (Some(container), _) => listed("image", &self.allow_image, &container.image),
            _ if self.allow_shell => Ok(()),
            (None, Some(program)) if command.shell.is_empty() => {
                listed("command", &self.allow_command, program)?;
                if program.contains('/') && !program.starts_with('/') && !command.working_dir.is_empty() {
                    return Err(format!(
                        "a working folder would turn '{program}' into another program; see --allow-command"
                    )
                    .into());
                }
                // PATH, LD_PRELOAD, BASH_ENV and many more would turn an allowed program into any other.
                command.env.keys().try_for_each(|name| listed("env", &self.allow_env, name))
            }
            _ => Err("this worker does not allow shell lines; see --allow-shell".into()),
        }
    }

    /// The user that a command changes to when it asks for `name`, which may be empty. `None` for the agent's own.
    pub fn user_of_command(&self, name: &str, own_uid: u32) -> Result<Option<User>> {
        let user = if name.is_empty() { self.default_user } else { Some(known_user(name)?) };
        let [uid, default_uid] = [user, self.default_user].map(|user| user.map_or(own_uid, |user| user.uid));
        if uid == 0 && (default_uid != 0 || !self.allow_user.is_empty()) {
            self.check_user("0").or_else(|_| self.check_user("root"))?;
        } else if uid != default_uid {
            self.check_user(name)?;
        }
        Ok(user.filter(|_| uid != own_uid))
    }

    pub fn check_user(&self, user: &str) -> Result<()> {
        listed("user", &self.allow_user, user)
    }
}

fn listed(kind: &str, patterns: &[String], name: &str) -> Result<()> {
    let matches = |pattern: &String| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix) && !name.split('/').any(|step| step == ".."),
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
    fn an_allowed_program_opens_no_door_to_others() {
        let allow_command = vec!["/opt/jobs/*".into(), "date".into()];
        let allowed = Allowed { allow_command, allow_env: vec!["TZ".into()], ..Default::default() };
        for (program, shell, variable, runs) in [
            ("date", "", "TZ", true),
            ("/opt/jobs/backup", "", "TZ", true),
            ("/opt/jobs/../../bin/sh", "", "TZ", false),
            ("dates", "", "TZ", false),
            ("date", "", "LD_PRELOAD", false),
            ("date", "id", "TZ", false),
        ] {
            let env = [(variable.into(), "x".into())].into();
            let command = proto::Command { argv: vec![program.into()], shell: shell.into(), env, ..Default::default() };
            assert_eq!(allowed.check(&command, None).is_ok(), runs, "{command:?}");
        }
    }

    #[test]
    fn a_working_folder_does_not_choose_the_program() {
        let allowed =
            Allowed { allow_command: vec!["bin/*".into(), "/opt/a".into(), "id".into()], ..Default::default() };
        for (program, folder, runs) in
            [("bin/sh", "/", false), ("bin/a", "", true), ("/opt/a", "/", true), ("id", "/", true)]
        {
            let command =
                proto::Command { argv: vec![program.into()], working_dir: folder.into(), ..Default::default() };
            assert_eq!(allowed.check(&command, None).is_ok(), runs, "{command:?}");
        }
    }

    #[test]
    fn root_must_be_listed_once_users_are_restricted() {
        for (own, list, default, asked, expected) in [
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
            let allowed = Allowed { allow_user, default_user: User::find(default), ..Default::default() };
            let uid = allowed.user_of_command(asked, own).ok().map(|user| user.map_or(own, |user| user.uid));
            assert_eq!(uid, expected, "agent {own}, list '{list}', default '{default}', asked '{asked}'");
        }
    }
}
