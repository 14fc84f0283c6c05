//! What this agent runs. Whoever may submit to its queues chooses everything that is not restricted here.

use boomerang_wire::proto;

use super::Result;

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
    /// Users other than the agent's or the image's own
    #[arg(long, env = "BOOMERANG_WORKER_ALLOW_USER", value_name = "PATTERN", value_delimiter = ',')]
    pub allow_user: Vec<String>,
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
            (None, None) if command.shell.is_empty() => Err("this worker runs only commands and containers".into()),
            _ if self.allow_shell => Ok(()),
            (None, Some(program)) if command.shell.is_empty() => {
                listed("command", &self.allow_command, program)?;
                // PATH, LD_PRELOAD, BASH_ENV and many more would turn an allowed program into any other.
                command.env.keys().try_for_each(|name| listed("env", &self.allow_env, name))
            }
            _ => Err("this worker does not allow shell lines; see --allow-shell".into()),
        }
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
}
