//! A task's human-readable name, searchable labels and key.

use serde::{Deserialize, Serialize};

use super::{IdempotencyHash, Invalid, Owner, check_limit};

const TEXT_BYTES_MAX: usize = 128;
const KEY_BYTES_MAX: usize = 256;

/// A validated name, labels and key. The labels are sorted by key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tags {
    name: Option<String>,
    labels: Vec<(String, String)>,
    /// The application's own name for the task. At most one unfinished task of a client holds it.
    pub key: Option<String>,
}

/// Stands for a label in rows that must be erased with their item, but do not store its labels.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabelHash(pub [u8; 8]);

impl LabelHash {
    /// The hash of the label `key=value`.
    pub fn new(key: &str, value: &str) -> Self {
        let IdempotencyHash(hash) = IdempotencyHash::of(&[key.as_bytes(), b"=", value.as_bytes()]);
        Self(*hash.first_chunk().expect("8 of 16 bytes"))
    }

    /// The hash of each label in `tags`.
    pub fn all(tags: Option<&Tags>) -> Vec<Self> {
        let labels = tags.into_iter().flat_map(Tags::labels);
        labels.map(|(key, value)| Self::new(key, value)).collect()
    }
}

impl Tags {
    /// Maximum number of labels.
    pub const LABELS_MAX: usize = 16;

    /// An empty `name` means that the task has no name.
    pub fn new(
        name: &str,
        labels: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, Invalid> {
        let mut labels: Vec<(String, String)> = labels.into_iter().collect();
        labels.sort();
        check_limit("labels", labels.len(), Self::LABELS_MAX, "entries")?;
        if labels.windows(2).any(|pair| pair[0].0 == pair[1].0) {
            return Err(Invalid::new("labels", "duplicate key; use each key once"));
        }
        check_text("name", name, TEXT_BYTES_MAX)?;
        for (key, value) in &labels {
            check_text("labels", key, TEXT_BYTES_MAX)?;
            check_text("labels", value, TEXT_BYTES_MAX)?;
            if key.is_empty() || key.contains('=') {
                return Err(Invalid::new(
                    "labels",
                    format!("the key '{key}' is empty or contains '='"),
                ));
            }
        }
        Ok(Self { name: (!name.is_empty()).then(|| name.to_owned()), labels, key: None })
    }

    /// Validates and sets the key. An empty `key` means that the task has no key.
    pub fn with_key(self, key: &str) -> Result<Self, Invalid> {
        check_text("key", key, KEY_BYTES_MAX)?;
        Ok(Self { key: (!key.is_empty()).then(|| key.to_owned()), ..self })
    }

    /// The hash under which `owner`'s task with these tags holds its key. `None` if it has no valid
    /// key.
    pub fn key_hash(&self, owner: Owner) -> Option<IdempotencyHash> {
        IdempotencyHash::for_task_key(owner, self.key.as_deref()?).ok()
    }

    /// The tags for a copy of the task, which does not hold the key. `None` if they would be empty.
    pub fn without_key(self) -> Option<Self> {
        Some(Self { key: None, ..self }).filter(|tags| !tags.is_empty())
    }

    /// The labels without the name and key. `None` if there are none.
    pub fn only_labels(&self) -> Option<Self> {
        (!self.labels.is_empty()).then(|| Self { labels: self.labels.clone(), ..Self::default() })
    }

    /// The name that the client gave the task, if any.
    pub fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// Key-value pairs, sorted by key.
    pub fn labels(&self) -> &[(String, String)] {
        &self.labels
    }

    /// Approximate size in bytes.
    pub fn bytes(&self) -> usize {
        let labels: usize =
            self.labels.iter().map(|(key, value)| key.len() + value.len() + 2).sum();
        labels
            + self.name.as_ref().map_or(0, String::len)
            + self.key.as_ref().map_or(0, String::len)
    }

    /// Whether there is no name, label or key.
    pub fn is_empty(&self) -> bool {
        self.name.is_none() && self.labels.is_empty() && self.key.is_none()
    }
}

fn check_text(field: &str, text: &str, bytes_max: usize) -> Result<(), Invalid> {
    check_limit(field, text.len(), bytes_max, "bytes")?;
    if text.chars().any(char::is_control) {
        return Err(Invalid::new(field, "contains control characters"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_sorted_and_validated() {
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let tags = Tags::new("nightly", [pair("b", "2"), pair("a", "1")]).unwrap();
        assert_eq!(tags.labels(), [pair("a", "1"), pair("b", "2")]);
        assert_eq!(tags.name(), Some("nightly"));
        assert!(Tags::new("", []).unwrap().is_empty());
        for invalid in
            [pair("", "x"), pair("a=b", "x"), pair("a", "x\n"), pair("a", &"x".repeat(200))]
        {
            assert!(Tags::new("", [invalid.clone()]).is_err(), "{invalid:?}");
        }
        assert!(Tags::new("", [pair("a", "1"), pair("a", "2")]).is_err());
        assert!(Tags::new("", (0..17).map(|n| pair(&n.to_string(), ""))).is_err());
    }

    #[test]
    fn key_is_validated_and_not_copied() {
        let keyed = Tags::default().with_key(&"k".repeat(256)).unwrap();
        assert!(!keyed.is_empty());
        assert_eq!(keyed.without_key(), None);
        assert!(Tags::default().with_key("").unwrap().is_empty());
        assert!(Tags::default().with_key(&"k".repeat(257)).is_err());
        assert!(Tags::default().with_key("a\nb").is_err());
    }
}
