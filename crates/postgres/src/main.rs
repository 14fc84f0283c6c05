//! `boomerang postgres`.

fn main() {}
