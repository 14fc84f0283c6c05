//! Reads secrets from the environment or from files, which keeps them out of the process list and
//! out of version control. Errors never contain a value.

/// Replaces each `${NAME}` with that environment variable, and each `$${` with `${`.
pub fn expand(text: &str) -> Result<String, String> {
    expand_with(text, |name| std::env::var(name).ok())
}

fn expand_with(text: &str, variable: impl Fn(&str) -> Option<String>) -> Result<String, String> {
    let mut expanded = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("${") {
        expanded.push_str(before);
        if before.ends_with('$') {
            expanded.push('{');
            rest = after;
            continue;
        }
        let is_name = |name: &str| {
            !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        };
        let (name, after) = after.split_once('}').filter(|(name, _)| is_name(name)).ok_or(
            "'${' must be followed by a variable name and '}'; write '$${' for a literal '${'",
        )?;
        // CI systems set a missing secret to the empty string.
        let value = variable(name).filter(|value| !value.is_empty());
        expanded.push_str(
            &value.ok_or_else(|| format!("the environment variable {name} is unset or empty"))?,
        );
        rest = after;
    }
    Ok(expanded + rest)
}

/// The value of a flag: the contents of the file for `@FILE`, and otherwise the expanded text.
pub fn read_flag(text: &str) -> Result<String, String> {
    match text.strip_prefix('@') {
        Some(path) => std::fs::read_to_string(path)
            .map(|contents| contents.trim_end_matches(['\r', '\n']).to_owned())
            .map_err(|error| format!("cannot read {path}: {error}")),
        None => expand(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_expanded_once() {
        let expand = |text: &str| {
            expand_with(text, |name| match name {
                "A" => Some("${B}$".into()),
                "EMPTY" => Some(String::new()),
                _ => None,
            })
        };
        assert_eq!(expand("x ${A}${A} $A $${A}").unwrap(), "x ${B}$${B}$ $A ${A}");
        for (text, expected) in [
            ("${B}", "B is unset"),
            ("${EMPTY}", "EMPTY is unset or empty"),
            ("${A", "variable name"),
            ("${a b}", "variable name"),
        ] {
            let error = expand(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
