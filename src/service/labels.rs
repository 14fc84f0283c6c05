//! Label filters for list requests.

use boomerang_core::{GroupId, Invalid, Tags};
use boomerang_schema::StoreError;
use boomerang_schema::keys::KeyRange;
use boomerang_schema::keys::fields::Terminated;
use boomerang_schema::table::StateRow;
use boomerang_store::Store;

use crate::scan::ShardRange;

/// Maximum number of ranges that one filter adds to a scan.
const RANGES_MAX: usize = 5_000;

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
            return Err(Invalid::new("labels", format!("'{text}' must have the form key=value")));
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

    /// One range per matching label in each of `indexes`, whose next key field is the label. `None`
    /// if there are too many. Such a filter is common enough for a scan to find its items.
    pub fn ranges<K: StateRow + Clone>(
        &self,
        store: &Store,
        indexes: impl Iterator<Item = (GroupId, KeyRange<K>)>,
        label_of: fn(K) -> String,
    ) -> Result<Option<Vec<ShardRange>>, StoreError> {
        let mut ranges = Vec::new();
        for (group, index) in indexes {
            let mut matching = index.clone().with::<String>(&self.position_prefix());
            while let Some((key, _)) = matching.clone().first(store)? {
                if ranges.len() == RANGES_MAX {
                    return Ok(None);
                }
                let range = index.clone().with::<Terminated>(&label_of(key));
                matching = matching.start_at(range.until.clone());
                ranges.push(ShardRange::all(group, range));
            }
        }
        Ok(Some(ranges))
    }

    pub fn matches(&self, tags: &Tags) -> bool {
        tags.labels().iter().any(|(key, value)| {
            let label = format!("{key}={value}");
            if self.is_prefix { label.starts_with(&self.text) } else { label == self.text }
        })
    }
}
