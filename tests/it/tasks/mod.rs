//! The delivery, retries and history of tasks.

mod bulk;
mod dispatch;
mod feed;
mod lifecycle;
mod relay;
mod retries;
mod virtual_clock;
