//! One tenant must not be able to exhaust a node, or to starve or reach another tenant.

mod attempts;
mod auth;
mod listeners;
mod memory;
mod network;
mod observe;
mod quotas;
mod work;
