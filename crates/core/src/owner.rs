//! Ownership of tasks and other objects.
//!
//! An owner is identified by the number that its client was assigned at registration, not by name.
//! A new client that reuses the name of a removed one therefore inherits nothing.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::name::name;
use super::{ClientId, Invalid};

const NAME_BYTES_MAX: usize = 64;

/// The permanent ID of a client. Assigned from 1 upward and never reused.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ClientNumber(pub u64);

/// The lowest number of an unregistered client. Assigned numbers never reach it.
const UNREGISTERED_START: u64 = 1 << 63;

impl ClientNumber {
    /// Derives the number of an unregistered client, such as a JWT subject, or any client of a node
    /// that accepts all names. `realm` identifies who vouches for the name, such as the JWT issuer,
    /// so equal names from different realms get different numbers.
    pub fn for_unregistered(realm: &str, name: &ClientId) -> Self {
        let digest = Sha256::new()
            .chain_update(realm)
            .chain_update([0])
            .chain_update(name.as_str())
            .finalize();
        Self(
            u64::from_be_bytes(digest[..8].try_into().expect("slice has 8 bytes"))
                | UNREGISTERED_START,
        )
    }

    /// Whether the number was assigned by registration.
    pub fn is_registered(self) -> bool {
        self.0 > 0 && self.0 < UNREGISTERED_START
    }
}

impl fmt::Display for ClientNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{}", self.0)
    }
}

impl FromStr for ClientNumber {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let number = text.strip_prefix('#').and_then(|number| number.parse().ok());
        number.map(Self).ok_or_else(|| Invalid::new("client", "expected a client number like #17"))
    }
}

/// A reference to a client: its current name, or its number, as in `#17`. The number still works
/// after the client is removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientRef {
    /// By name.
    Name(ClientId),
    /// By permanent number.
    Number(ClientNumber),
}

impl FromStr for ClientRef {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        // Client names cannot start with '#'.
        if text.starts_with('#') {
            text.parse().map(Self::Number)
        } else {
            text.parse().map(Self::Name)
        }
    }
}

impl From<ClientId> for ClientRef {
    fn from(name: ClientId) -> Self {
        Self::Name(name)
    }
}

impl fmt::Display for ClientRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => name.fmt(f),
            Self::Number(number) => number.fmt(f),
        }
    }
}

/// The permanent ID of a namespace.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct NamespaceId(pub u32);

impl NamespaceId {
    /// The namespace used when a request specifies none. It always exists.
    pub const DEFAULT: Self = Self(0);
}

name!(
    /// A namespace name: 1 to 64 lowercase letters, digits, `-`, `_` and `.`.
    NamespaceName,
    check_namespace
);

impl NamespaceName {
    /// The name of [`NamespaceId::DEFAULT`].
    pub const DEFAULT: &'static str = "default";
}

impl Default for NamespaceName {
    fn default() -> Self {
        Self(Self::DEFAULT.to_owned())
    }
}

fn check_namespace(text: &str) -> Result<(), Invalid> {
    // The name appears in URLs and in arguments such as `operator@shop`.
    let is_allowed =
        |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '-' | '_' | '.');
    if text.is_empty() || text.len() > NAME_BYTES_MAX || !text.chars().all(is_allowed) {
        let rule = format!("1 to {NAME_BYTES_MAX} characters from a-z, 0-9, '-', '_' and '.'");
        return Err(Invalid::new("namespace", format!("must be {rule}")));
    }
    Ok(())
}

/// The owner of a task: a client within one namespace.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Owner {
    /// The client that created the task.
    pub client: ClientNumber,
    /// The namespace of the session that created the task.
    pub namespace: NamespaceId,
}

impl Owner {
    /// The pseudo-owner under which a namespace's total usage and its quota are stored. It uses
    /// client number 0, which is never assigned.
    pub fn whole_namespace(namespace: NamespaceId) -> Self {
        Self { client: ClientNumber::default(), namespace }
    }

    /// Whether this is the pseudo-owner for a whole namespace.
    pub fn is_whole_namespace(self) -> bool {
        self.client == ClientNumber::default()
    }

    /// The owners whose quota usage counts this owner's objects: the owner itself, and the
    /// pseudo-owner for its whole namespace.
    pub fn usage_owners(self) -> [Self; 2] {
        [self, Self::whole_namespace(self.namespace)]
    }

    /// Encodes the owner so that it sorts by client, then by namespace.
    pub fn to_bytes(self) -> [u8; 12] {
        let mut bytes = [0; 12];
        bytes[..8].copy_from_slice(&self.client.0.to_be_bytes());
        bytes[8..].copy_from_slice(&self.namespace.0.to_be_bytes());
        bytes
    }

    /// The inverse of [`Owner::to_bytes`].
    pub fn from_bytes(bytes: [u8; 12]) -> Self {
        let (client, namespace) = bytes.split_at(8);
        Self {
            client: ClientNumber(u64::from_be_bytes(client.try_into().expect("eight bytes"))),
            namespace: NamespaceId(u32::from_be_bytes(namespace.try_into().expect("four bytes"))),
        }
    }
}

/// The objects that a request may access. Objects outside the scope are reported as not found, so a
/// caller cannot probe for other clients' IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessScope {
    /// The objects of one owner.
    Own(Owner),
    /// All objects in a namespace.
    Namespace(NamespaceId),
}

impl AccessScope {
    /// The namespace that contains all objects in this scope.
    pub fn namespace(self) -> NamespaceId {
        match self {
            Self::Own(owner) => owner.namespace,
            Self::Namespace(namespace) => namespace,
        }
    }

    /// Whether the objects of `owner` are in this scope.
    pub fn contains(self, owner: Owner) -> bool {
        match self {
            Self::Own(own) => own == owner,
            Self::Namespace(namespace) => namespace == owner.namespace,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_bytes_round_trip_and_sort() {
        let owner = Owner { client: ClientNumber(7), namespace: NamespaceId(3) };
        assert_eq!(Owner::from_bytes(owner.to_bytes()), owner);
        assert!(owner.to_bytes() < Owner { client: ClientNumber(256), ..owner }.to_bytes());
    }

    #[test]
    fn unregistered_numbers_are_stable_and_distinct() {
        let number =
            |realm: &str, name: &str| ClientNumber::for_unregistered(realm, &name.parse().unwrap());
        assert_eq!(number("a", "orders"), number("a", "orders"));
        assert_ne!(number("a", "orders"), number("b", "orders"));
        assert_ne!(number("a", "orders"), number("a", "order"));
        assert!(!number("a", "orders").is_registered() && ClientNumber(1).is_registered());
        assert_eq!("#17".parse(), Ok(ClientNumber(17)));
        assert!("17".parse::<ClientNumber>().is_err() && "#".parse::<ClientNumber>().is_err());
    }

    #[test]
    fn access_scope_contains_expected_owners() {
        let own = Owner { client: ClientNumber(1), namespace: NamespaceId(1) };
        let other_client = Owner { client: ClientNumber(2), ..own };
        let other_namespace = Owner { namespace: NamespaceId(2), ..own };
        for (scope, expected) in [
            (AccessScope::Own(own), [true, false, false]),
            (AccessScope::Namespace(own.namespace), [true, true, false]),
        ] {
            assert_eq!(
                [own, other_client, other_namespace].map(|owner| scope.contains(owner)),
                expected,
                "{scope:?}"
            );
        }
    }

    #[test]
    fn namespace_names_are_url_safe() {
        assert_eq!("shop-1".parse::<NamespaceName>().unwrap().as_str(), "shop-1");
        for invalid in ["", "Shop", "a b", "a@b", "*", &"x".repeat(65)] {
            assert!(invalid.parse::<NamespaceName>().is_err(), "{invalid:?}");
        }
    }
}
