//! Random choices of a seed.

use std::time::Duration;

use walpost::core::Random;

pub struct Dice(Random);

impl Dice {
    pub fn new(seed: u64) -> Self {
        Dice(Random::new(seed))
    }

    pub fn number(&mut self) -> u64 {
        self.0.number()
    }

    /// From 0 to `count` - 1.
    pub fn below(&mut self, count: usize) -> usize {
        (self.0.number() % count as u64) as usize
    }

    pub fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    /// Like [`Dice::below`], but one in `rarity` is `None`.
    pub fn below_or_none(&mut self, count: usize, rarity: usize) -> Option<usize> {
        let number = self.below(count);
        (!self.one_in(rarity)).then_some(number)
    }

    pub fn between(&mut self, least: Duration, most: Duration) -> Duration {
        least + self.0.up_to(most - least)
    }

    pub fn pick<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.below(of.len())]
    }
}
