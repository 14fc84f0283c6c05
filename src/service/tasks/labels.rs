//! Labels that a task must have to be shown.

use boomerang_task::{Invalid, Tags};

/// Like `key=value`, or `key=begin*` where the value begins so.
pub(crate) struct Label {
    text: String,
    is_beginning: bool,
}

impl Label {
    pub fn parse_all(texts: &[String]) -> Result<Vec<Self>, Invalid> {
        texts.iter().map(|text| Self::parse(text)).collect()
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        if !text.contains('=') {
            return Err(Invalid::new(format!("labels: '{text}' is not like key=value")));
        }
        let beginning = text.strip_suffix('*');
        Ok(Self { text: beginning.unwrap_or(text).to_owned(), is_beginning: beginning.is_some() })
    }

    /// One that begins so, whatever is in it.
    pub fn beginning(text: &str) -> Self {
        Self { text: text.to_owned(), is_beginning: true }
    }

    /// `None` when there may be several that begin so.
    pub fn exact(&self) -> Option<&str> {
        (!self.is_beginning).then_some(&self.text)
    }

    /// How the places of its tasks begin, in an index by text.
    pub fn place(&self) -> String {
        if self.is_beginning { self.text.clone() } else { format!("{}\0", self.text) }
    }

    pub fn is_of(&self, tags: &Tags) -> bool {
        tags.labels().iter().any(|(key, value)| {
            let label = format!("{key}={value}");
            if self.is_beginning { label.starts_with(&self.text) } else { label == self.text }
        })
    }
}
