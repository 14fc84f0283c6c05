//! Tests of the fault tester and the simulation. They share one executable to save build time.

mod backup;
mod cluster;
mod fixture;
mod races;
mod run;
mod simulation;
mod workers;
