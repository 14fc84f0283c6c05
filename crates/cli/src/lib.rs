//! What the command lines of the programs share: config files, help, man pages, completions and
//! progress lines.

mod help_files;
mod progress;

use std::ffi::OsString;
use std::path::Path;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, Id};
pub use help_files::{HelpFiles, write_manual};
pub use progress::Progress;
use toml::Value;

/// Hides `flag` from `-h` unless it is one of the `common` flags. `--help` lists them all.
pub fn hide_unless(flag: Arg, common: &[&str]) -> Arg {
    let is_common = flag.get_long().is_some_and(|name| common.contains(&name));
    flag.hide_short_help(!is_common)
}

/// Whether the flag `id` was set on the command line or by an environment variable.
pub fn is_explicit(matches: &ArgMatches, id: &Id) -> bool {
    matches.value_source(id.as_str()).is_some_and(|source| source != ValueSource::DefaultValue)
}

/// Converts a TOML file, whose keys are flags of `command`, into command-line arguments. Returns
/// each with the ID of its flag. A repeatable flag may have an array of values.
pub fn read_config_file(command: &Command, path: &Path) -> Result<Vec<(Id, OsString)>, String> {
    let file = path.display();
    let text =
        std::fs::read_to_string(path).map_err(|error| format!("cannot read {file}: {error}"))?;
    // The error's own text quotes the line, which may contain a secret.
    let table = toml::from_str::<toml::Table>(&text).map_err(|error| {
        let offset = error.span().map_or(0, |span| span.start);
        let line = 1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
        format!("{file}: invalid TOML in line {line}: {}", error.message())
    })?;
    let mut args = Vec::new();
    for (key, value) in table {
        let name = key.replace('_', "-");
        let flag = command.get_arguments().find(|flag| flag.get_long() == Some(&name));
        let flag = flag.ok_or_else(|| format!("{file}: unknown setting '{key}'; see --help"))?;
        let takes_value = flag.get_action().takes_values();
        let values = match (value, flag.get_action()) {
            (Value::Array(values), ArgAction::Append) => values,
            (value, _) => vec![value],
        };
        for value in values {
            let arg = match value {
                Value::String(text) if takes_value => format!("--{name}={text}"),
                Value::Integer(number) if takes_value => format!("--{name}={number}"),
                Value::Boolean(true) if !takes_value => format!("--{name}"),
                Value::Boolean(false) if !takes_value => continue,
                other => {
                    let expected =
                        if takes_value { "a string or an integer" } else { "true or false" };
                    let found = other.type_str();
                    return Err(format!("{file}: '{key}' must be {expected}, not {found}"));
                }
            };
            args.push((flag.get_id().clone(), arg.into()));
        }
    }
    Ok(args)
}
