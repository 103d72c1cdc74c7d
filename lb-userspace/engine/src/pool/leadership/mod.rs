//! What a pool does around the decision of [`crate::leader`].
//!
//! - `sentinels`: messages of Redis Sentinels, which name the leader
//! - `accept`: `lb accept`, for a cluster that was created again
//! - `leaderless_time`: reports of leader changes
//! - `messages`: reasons and problems, for operators

mod accept;
mod leaderless_time;
mod messages;
mod sentinels;
