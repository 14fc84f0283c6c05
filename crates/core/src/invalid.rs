//! Validation errors.

use std::fmt::{self, Display};

/// A validation error: the path of the invalid field, and the rule that it violates. It is displayed
/// as `path: reason`.
///
/// A path has two parts. The field, such as `jobs[2].delay_ms`, consists of our names, which each
/// transport spells in its own way. The inner path continues inside that field's value, and
/// consists of the caller's names. Nothing changes the inner path or the reason, so a reason must
/// not mention a field that transports spell differently.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Invalid {
    /// Several if they conflict, and none if no single field is at fault.
    pub fields: Vec<String>,
    /// Such as `order.client_id` in the field `input`. Empty if the whole field is invalid.
    pub inner_path: String,
    /// Continues the sentence that starts with the path.
    pub reason: String,
}

impl Invalid {
    /// An error in one field.
    pub fn new(field: impl Display, reason: impl Display) -> Self {
        Self { fields: vec![field.to_string()], ..Self::without_field(reason) }
    }

    /// An error in a combination of fields.
    pub fn among(fields: &[&str], reason: impl Display) -> Self {
        let fields = fields.iter().map(|field| (*field).to_owned()).collect();
        Self { fields, ..Self::without_field(reason) }
    }

    /// An error in the request as a whole.
    pub fn without_field(reason: impl Display) -> Self {
        Self { fields: Vec::new(), inner_path: String::new(), reason: reason.to_string() }
    }

    /// An error at a path that is already in the caller's words, such as one in a workflow
    /// definition.
    pub fn verbatim(path: impl Display, reason: impl Display) -> Self {
        Self { inner_path: path.to_string(), ..Self::without_field(reason) }
    }

    /// Protects the whole path from being renamed, as in [`Self::verbatim`].
    pub fn into_verbatim(self) -> Self {
        Self::verbatim(self.path().unwrap_or_default(), self.reason)
    }

    /// Attributes the error to `field` instead. For a value whose parser names another field.
    pub fn in_field(self, field: impl Display) -> Self {
        Self { fields: vec![field.to_string()], ..self }
    }

    /// Prefixes the path with that of its parent.
    pub fn within(self, parent: &str) -> Self {
        if self.fields.is_empty() { self.in_field(parent) } else { self.rename("", parent) }
    }

    /// Replaces the leading segments `from` with `to`, in each field that starts with them. Either
    /// may be empty.
    pub fn rename(mut self, from: &str, to: &str) -> Self {
        for field in &mut self.fields {
            let Some(rest) = field.strip_prefix(from) else { continue };
            if from.is_empty() || rest.is_empty() || rest.starts_with(['.', '[']) {
                *field = join(to, rest.strip_prefix('.').unwrap_or(rest));
            }
        }
        self.fields.retain(|field| !field.is_empty());
        self
    }

    /// The whole path of the first field.
    pub fn path(&self) -> Option<String> {
        let field = self.fields.first().map_or("", String::as_str);
        Some(join(field, &self.inner_path)).filter(|path| !path.is_empty())
    }
}

fn join(parent: &str, child: &str) -> String {
    let needs_dot = !parent.is_empty() && !child.is_empty() && !child.starts_with('[');
    [parent, if needs_dot { "." } else { "" }, child].concat()
}

impl Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match join(&self.fields.join(", "), &self.inner_path).as_str() {
            "" => f.write_str(&self.reason),
            paths => write!(f, "{paths}: {}", self.reason),
        }
    }
}

impl std::error::Error for Invalid {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_leading_segments_are_renamed() {
        for (field, from, to, expected) in [
            ("jobs[0].delay", "jobs[0]", "", "delay: no"),
            ("jobs[0]", "jobs[0]", "", "no"),
            ("jobs[0].delay", "jobs", "items", "items[0].delay: no"),
            ("settings_id", "settings", "", "settings_id: no"),
            ("job.retry", "retry", "", "job.retry: no"),
            ("delay", "", "job", "job.delay: no"),
        ] {
            assert_eq!(Invalid::new(field, "no").rename(from, to).to_string(), expected);
        }
    }

    #[test]
    fn parent_applies_to_every_field_and_leaves_the_callers_words() {
        let conflict = Invalid::among(&["delay", "due"], "no").within("tasks[1]");
        assert_eq!(conflict.to_string(), "tasks[1].delay, tasks[1].due: no");
        assert_eq!(conflict.path().unwrap(), "tasks[1].delay");

        let inner = Invalid::verbatim("job: a, b", "no").rename("job", "x").within("input");
        assert_eq!(inner.path().unwrap(), "input.job: a, b");
        assert_eq!(Invalid::without_field("no").path(), None);
    }
}
