//! A clock, ids and random numbers that are the same in each replay. Each call is one row.

use std::time::SystemTime;

use crate::errors::Error;
use crate::reference::corrupted;
use crate::running_task::RunningTask;
use crate::wire::{text, time_ms};

impl RunningTask {
    /// The time at which the first run has made this call, by the clock of the broker. A sealed
    /// task uses the clock of the worker.
    pub async fn now(&self) -> Result<SystemTime, Error> {
        let scope = self.scope();
        let choose = |_| async { Ok(scope.run.synchronized_clock_ms().await?.into()) };
        Ok(time_ms(&scope.decide_unique("mq9:now", choose).await?))
    }

    /// A random UUID (version 4) as text, which is the same in each replay.
    pub async fn uuid(&self) -> Result<String, Error> {
        let choose = |_| async { Ok(new_uuid().into()) };
        Ok(text(&self.scope().decide_unique("mq9:uuid", choose).await?))
    }

    /// A generator of random numbers, which are the same in each replay.
    pub async fn random(&self) -> Result<Random, Error> {
        let choose = |_| async { Ok(format!("{:032x}", rand::random::<u128>()).into()) };
        let seed = text(&self.scope().decide_unique("mq9:random", choose).await?);
        let seed = u128::from_str_radix(&seed, 16).map_err(|_| corrupted("a seed is no number"))?;
        Ok(Random {
            state: (seed >> 64) as u64 ^ seed as u64,
        })
    }
}

/// RFC 9562, section 5.4.
fn new_uuid() -> String {
    let mut bytes: [u8; 16] = rand::random();
    bytes[6] = (bytes[6] & 0x0f) | 0x40; // the version
    bytes[8] = (bytes[8] & 0x3f) | 0x80; // the variant
    let digits = format!("{:032x}", u128::from_be_bytes(bytes));
    [0..8, 8..12, 12..16, 16..20, 20..32]
        .map(|group| &digits[group])
        .join("-")
}

/// Random numbers for decisions, and not for secrets: [`RunningTask::random`].
///
/// The algorithm is SplitMix64. It never changes, because suspended tasks replay its numbers.
#[derive(Clone, Debug)]
pub struct Random {
    state: u64,
}

impl Random {
    /// 64 random bits. They can also be the seed of another generator.
    pub fn next_u64(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.state;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^ (bits >> 31)
    }

    /// A number from 0 up to, but not including, 1.
    pub fn next_f64(&mut self) -> f64 {
        let bits = self.next_u64() >> (u64::BITS - f64::MANTISSA_DIGITS);
        bits as f64 / (1_u64 << f64::MANTISSA_DIGITS) as f64
    }

    /// A number from 0 up to, but not including, `count`. It is 0 if `count` is.
    pub fn below(&mut self, count: usize) -> usize {
        ((u128::from(self.next_u64()) * count as u128) >> u64::BITS) as usize
    }
}
