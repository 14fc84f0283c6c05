//! A NATS JetStream publisher.
