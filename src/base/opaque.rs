//! A wrapper that shortens compile times.

use std::borrow::Borrow;
use std::ops::Deref;

/// A box that hides the fields of `T` from the compiler's `Send` and `Sync` checks.
///
/// To prove that a future is `Send`, rustc visits every type that the future can reach, and it
/// repeats most of that work for the next future. A large component of the node reaches thousands
/// of types, and hundreds of futures hold a handle to it. With this wrapper the check runs once,
/// for [`Opaque::new`]. Each access costs a virtual call.
pub struct Opaque<T>(Box<dyn Borrow<T> + Send + Sync>);

impl<T: Send + Sync + 'static> Opaque<T> {
    pub fn new(value: T) -> Self {
        Self(Box::new(value))
    }
}

impl<T> Deref for Opaque<T> {
    type Target = T;

    fn deref(&self) -> &T {
        (*self.0).borrow()
    }
}
