//! Conversions between protobuf enums and domain enums.

use boomerang_core::timetable::{DstGap, DstOverlap};
use boomerang_core::{Backoff, FailureClass, Invalid, Missed, Protocol};

use crate::proto::{self, callback_config, recurrence, retry_policy, timetable};

/// A domain enum that has a protobuf value for each variant.
pub trait Mirrored: Copy + 'static {
    /// The variants that a message can name.
    const VARIANTS: &[Self];

    /// The number of the protobuf value.
    fn to_number(self) -> i32;

    /// The inverse of [`Self::to_number`].
    fn parse(field: &str, number: i32) -> Result<Self, Invalid> {
        let found = Self::VARIANTS.iter().find(|variant| variant.to_number() == number);
        found.copied().ok_or_else(|| unknown(field, number))
    }
}

/// Implements [`Mirrored`] for enums whose variants have the same names.
macro_rules! mirror {
    ($domain:ty = $message:ty: $($variant:ident),+) => {
        impl Mirrored for $domain {
            const VARIANTS: &[Self] = &[$(Self::$variant),+];

            fn to_number(self) -> i32 {
                match self {
                    $(Self::$variant => <$message>::$variant.into(),)+
                }
            }
        }
    };
}

mirror!(Backoff = retry_policy::Strategy: Fixed, Exponential);
mirror!(DstGap = timetable::DstGap: Shift, Skip);
mirror!(DstOverlap = timetable::DstOverlap: First, Both);
mirror!(
    FailureClass = proto::FailureClass: Refused, Timeout, BadStatus, BadResponse, Broken,
    Unreachable, TooLarge, CircuitOpen, Forbidden, Overdue, Expired
);

impl Mirrored for Protocol {
    const VARIANTS: &[Self] = &Self::DIRECT;

    fn to_number(self) -> i32 {
        i32::from(match self {
            Self::Tcp => callback_config::Protocol::Tcp,
            Self::Grpc => callback_config::Protocol::Grpc,
            Self::Http => callback_config::Protocol::Http,
            Self::Udp => callback_config::Protocol::Udp,
            Self::Queue => callback_config::Protocol::Queue,
            Self::Workflow => callback_config::Protocol::Workflow,
            // Clients reach a broker only through a destination.
            Self::Destination | Self::Nats | Self::Kafka | Self::Amqp => {
                callback_config::Protocol::Destination
            }
        })
    }
}

fn unknown(field: &str, number: i32) -> Invalid {
    Invalid::new(field, format!("{number} is unknown"))
}

/// Parses the number of a protobuf enum.
pub(super) fn parse_enum<E: TryFrom<i32>>(field: &str, number: i32) -> Result<E, Invalid> {
    E::try_from(number).map_err(|_| unknown(field, number))
}

/// Parses `missed_max` or `buffer_max`, in which 0 means the default.
pub(super) fn max_or_default(max: u32) -> u32 {
    if max == 0 { Missed::MAX_DEFAULT } else { max }
}

pub(super) fn missed_from(field: &str, number: i32, max: u32) -> Result<Missed, Invalid> {
    Ok(match parse_enum(field, number)? {
        recurrence::Missed::Once => Missed::Once,
        recurrence::Missed::Skip => Missed::Skip,
        recurrence::Missed::All => Missed::All { max: max_or_default(max) },
    })
}

/// Returns the fields `missed` and `missed_max`.
pub(super) fn missed_to(missed: Missed) -> (i32, u32) {
    match missed {
        Missed::Once => (recurrence::Missed::Once.into(), 0),
        Missed::Skip => (recurrence::Missed::Skip.into(), 0),
        Missed::All { max } => (recurrence::Missed::All.into(), max),
    }
}
