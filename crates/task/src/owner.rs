//! Whom things belong to. A client is a number, given when it is registered, and not its name: whoever is registered later
//! under the name of a client that has gone inherits nothing.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{ClientId, Invalid};

const NAME_BYTES_MAX: usize = 64;

/// A client, as its things remember it. Given once, from 1 on, and never again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClientNumber(pub u64);

/// Counting does not reach the upper half of all numbers.
const UNREGISTERED_FROM: u64 = 1 << 63;
/// See [`Owner::notices_in`].
const NOTICES: ClientNumber = ClientNumber(UNREGISTERED_FROM);

impl ClientNumber {
    /// That of somebody who is known by a name and not registered: by what a token says of it, or where every name is
    /// welcome. `realm` is whose word for the name is taken, so that two of them do not mean the same client.
    pub fn of_unregistered(realm: &str, name: &ClientId) -> Self {
        let digest = Sha256::new().chain_update(realm).chain_update([0]).chain_update(name.as_str()).finalize();
        Self(u64::from_be_bytes(digest[..8].try_into().expect("eight of thirty-two bytes")) | UNREGISTERED_FROM)
    }

    /// Whether it was given by registration.
    pub fn is_registered(self) -> bool {
        self.0 > 0 && self.0 < UNREGISTERED_FROM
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
        number.map(Self).ok_or_else(|| Invalid::new("client: a number is written like #17"))
    }
}

/// A client as somebody names it: by what it is called now, or, as `#17`, by its number, which it keeps when it is gone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientRef {
    /// What it is called.
    Name(ClientId),
    /// What its things remember it by.
    Number(ClientNumber),
}

impl FromStr for ClientRef {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        // No name begins with it.
        if text.starts_with('#') { text.parse().map(Self::Number) } else { text.parse().map(Self::Name) }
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

/// A namespace, as everything in it remembers it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NamespaceId(pub u32);

impl NamespaceId {
    /// Where everything is that names none; it is always there.
    pub const DEFAULT: Self = Self(0);
}

/// What a namespace is called.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NamespaceName(String);

impl NamespaceName {
    /// The name of [`NamespaceId::DEFAULT`].
    pub const DEFAULT: &'static str = "default";

    /// As it was given.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Default for NamespaceName {
    fn default() -> Self {
        Self(Self::DEFAULT.to_owned())
    }
}

impl FromStr for NamespaceName {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        // It becomes a part of addresses and of arguments like `operator@shop`.
        let fits = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '-' | '_' | '.');
        if text.is_empty() || text.len() > NAME_BYTES_MAX || !text.chars().all(fits) {
            let rule = format!("1 to {NAME_BYTES_MAX} of a-z, 0-9, '-', '_' and '.'");
            return Err(Invalid::new(format!("namespace: a name has {rule}")));
        }
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Display for NamespaceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Whom a task belongs to: a client, in one namespace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Owner {
    /// Who has registered it.
    pub client: ClientNumber,
    /// The namespace that the session worked in.
    pub namespace: NamespaceId,
}

impl Owner {
    /// All clients of a namespace together, where what they have is counted or limited. No client has this number.
    pub fn everybody_in(namespace: NamespaceId) -> Self {
        Self { client: ClientNumber::default(), namespace }
    }

    /// Whether it stands for a whole namespace.
    pub fn is_everybody(self) -> bool {
        self.client == ClientNumber::default()
    }

    /// In whose name the operators of a namespace are told what goes wrong there.
    pub fn notices_in(namespace: NamespaceId) -> Self {
        Self { client: NOTICES, namespace }
    }

    /// Whether it is one of [`Owner::notices_in`].
    pub fn is_notices(self) -> bool {
        self.client == NOTICES
    }

    /// For whom it counts what belongs to this owner: for itself, and for its namespace. What operators are told does not take the room
    /// of what it is about.
    pub fn counted_for(self) -> impl Iterator<Item = Self> {
        let everybody = (!self.is_notices()).then(|| Self::everybody_in(self.namespace));
        std::iter::once(self).chain(everybody)
    }

    /// Sorted by client, and then by namespace.
    pub fn to_bytes(self) -> [u8; 12] {
        let mut bytes = [0; 12];
        bytes[..8].copy_from_slice(&self.client.0.to_be_bytes());
        bytes[8..].copy_from_slice(&self.namespace.0.to_be_bytes());
        bytes
    }

    /// What [`Owner::to_bytes`] was made of.
    pub fn from_bytes(bytes: [u8; 12]) -> Self {
        let (client, namespace) = bytes.split_at(8);
        Self {
            client: ClientNumber(u64::from_be_bytes(client.try_into().expect("eight bytes"))),
            namespace: NamespaceId(u32::from_be_bytes(namespace.try_into().expect("four bytes"))),
        }
    }
}

/// Whose things somebody may reach with a request. What is out of reach is not found: ids of others are not confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reach {
    /// Those of one owner.
    Own(Owner),
    /// All in a namespace.
    Namespace(NamespaceId),
}

impl Reach {
    /// Whether what belongs to `owner` is within it.
    pub fn holds(self, owner: Owner) -> bool {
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
    fn an_owner_is_its_bytes() {
        let owner = Owner { client: ClientNumber(7), namespace: NamespaceId(3) };
        assert_eq!(Owner::from_bytes(owner.to_bytes()), owner);
        assert!(owner.to_bytes() < Owner { client: ClientNumber(256), ..owner }.to_bytes());
    }

    #[test]
    fn who_is_not_registered_has_a_number_that_nobody_is_given() {
        let number = |realm: &str, name: &str| ClientNumber::of_unregistered(realm, &name.parse().unwrap());
        assert_eq!(number("a", "orders"), number("a", "orders"));
        assert_ne!(number("a", "orders"), number("b", "orders"));
        assert_ne!(number("a", "orders"), number("a", "order"));
        assert!(!number("a", "orders").is_registered() && ClientNumber(1).is_registered());
        assert_eq!("#17".parse(), Ok(ClientNumber(17)));
        assert!("17".parse::<ClientNumber>().is_err() && "#".parse::<ClientNumber>().is_err());
    }

    #[test]
    fn what_is_within_reach() {
        let own = Owner { client: ClientNumber(1), namespace: NamespaceId(1) };
        let neighbour = Owner { client: ClientNumber(2), ..own };
        let elsewhere = Owner { namespace: NamespaceId(2), ..own };
        for (reach, expected) in
            [(Reach::Own(own), [true, false, false]), (Reach::Namespace(own.namespace), [true, true, false])]
        {
            assert_eq!([own, neighbour, elsewhere].map(|owner| reach.holds(owner)), expected, "{reach:?}");
        }
    }

    #[test]
    fn names_of_namespaces_fit_into_addresses() {
        assert_eq!("shop-1".parse::<NamespaceName>().unwrap().as_str(), "shop-1");
        for wrong in ["", "Shop", "a b", "a@b", "*", &"x".repeat(65)] {
            assert!(wrong.parse::<NamespaceName>().is_err(), "{wrong:?}");
        }
    }
}
