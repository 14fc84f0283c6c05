//! The original Boomerang protocol and Faktory. `any_node` tests the compatible jobs API.

mod faktory;
mod legacy;
