//! Label filters for list requests.

use boomerang_core::{Invalid, Tags};

/// Matches a label exactly (`key=value`) or by prefix (`key=prefix*`).
pub(crate) struct LabelFilter {
    text: String,
    is_prefix: bool,
}

impl LabelFilter {
    pub fn parse_all(texts: &[String]) -> Result<Vec<Self>, Invalid> {
        texts.iter().map(|text| Self::parse(text)).collect()
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        if !text.contains('=') {
            return Err(Invalid::new(format!("labels: '{text}' must have the form key=value")));
        }
        let prefix = text.strip_suffix('*');
        Ok(Self { text: prefix.unwrap_or(text).to_owned(), is_prefix: prefix.is_some() })
    }

    /// The full label, or `None` for a prefix filter.
    pub fn exact(&self) -> Option<&str> {
        (!self.is_prefix).then_some(&self.text)
    }

    /// The prefix shared by the positions of matching tasks in the label index.
    pub fn position_prefix(&self) -> String {
        if self.is_prefix { self.text.clone() } else { format!("{}\0", self.text) }
    }

    pub fn matches(&self, tags: &Tags) -> bool {
        tags.labels().iter().any(|(key, value)| {
            let label = format!("{key}={value}");
            if self.is_prefix { label.starts_with(&self.text) } else { label == self.text }
        })
    }
}
