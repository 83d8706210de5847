//! A real store and a sender write histories to a directory, and the tests read them back.

mod comparisons;
mod corruption;
mod deltas;
mod fixture;
mod harness;
mod prune;
mod replay;
mod restarts;
mod s3;
mod sender;
