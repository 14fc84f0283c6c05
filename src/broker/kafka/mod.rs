//! A Kafka producer.
