//! A real store and a sender write histories to a folder, and the tests read them back.

mod comparisons;
mod damage;
mod deltas;
mod fixture;
mod prune;
mod replay;
mod restarts;
mod rig;
mod s3;
mod sender;
