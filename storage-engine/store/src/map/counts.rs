//! A sparse array of small counters.
//!
//! Counters are bit-sliced: 64 of them share one word per binary digit. A zone has only as many
//! digits as its highest counter needs, so a block without snapshots takes one bit, and one with 14
//! takes four. Adjacent counters change together, in one operation per digit.

use crate::codec::{Get, Malformed, Put};

/// Words per digit of a zone.
pub(crate) const ZONE_WORDS: u64 = 512;
pub(crate) const ZONE_LEN: u64 = ZONE_WORDS * 64;
const WORDS: usize = ZONE_WORDS as usize;
const DIGITS_MAX: usize = 32;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Zone {
    /// For each 64 counters, their digits from the lowest on. Empty if all counters are zero.
    words: Box<[u64]>,
    nonzero: u32,
}

impl Zone {
    fn width(&self) -> usize {
        self.words.len() / WORDS
    }

    fn digits(&self, word: usize) -> &[u64] {
        &self.words[word * self.width()..][..self.width()]
    }

    fn digits_mut(&mut self, word: usize) -> &mut [u64] {
        let width = self.width();
        &mut self.words[word * width..][..width]
    }

    fn nonzero_in(&self, word: usize) -> u64 {
        self.digits(word).iter().fold(0, |any, digit| any | digit)
    }

    fn set_width(&mut self, width: usize) {
        let kept = width.min(self.width());
        let mut words = vec![0; WORDS * width].into_boxed_slice();
        for word in (0..WORDS).filter(|_| kept > 0) {
            words[word * width..][..kept].copy_from_slice(&self.digits(word)[..kept]);
        }
        self.words = words;
    }

    /// Drops the digits that are zero in all counters.
    fn narrow(&mut self) {
        let is_used = |digit: &usize| (0..WORDS).any(|word| self.digits(word)[*digit] != 0);
        let width = (0..self.width()).rev().find(is_used).map_or(0, |digit| digit + 1);
        if width < self.width() {
            self.set_width(width);
        }
    }
}

/// Counter `n` is bit `n % 64` of word `n / 64`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counts {
    zones: Vec<Zone>,
}

/// Splits a range of counters into words, each with the mask of its counters.
pub(crate) fn masks(first: u64, len: u64) -> impl Iterator<Item = (u64, u64)> {
    let end = first + len;
    (first / 64..end.div_ceil(64)).map(move |word| {
        let skipped = first.saturating_sub(word * 64);
        let beyond = ((word + 1) * 64).saturating_sub(end);
        (word, (u64::MAX << skipped) & (u64::MAX >> beyond))
    })
}

fn locate(word: u64) -> (usize, usize) {
    ((word / ZONE_WORDS) as usize, (word % ZONE_WORDS) as usize)
}

impl Counts {
    /// The zones from this number on are all zero.
    pub fn zones(&self) -> u32 {
        self.zones.len() as u32
    }

    /// Bytes of memory.
    pub fn memory(&self) -> u64 {
        self.zones.iter().map(|zone| size_of::<Zone>() + size_of_val(&*zone.words)).sum::<usize>()
            as u64
    }

    pub fn get(&self, counter: u64) -> u64 {
        let (zone, word) = locate(counter / 64);
        let digits = self.zones.get(zone).map_or(&[][..], |zone| zone.digits(word));
        digits.iter().rev().fold(0, |value, digit| value << 1 | digit >> (counter % 64) & 1)
    }

    /// The mask of a word's counters that are not zero.
    pub fn nonzero(&self, word: u64) -> u64 {
        let (zone, word) = locate(word);
        self.zones.get(zone).map_or(0, |zone| zone.nonzero_in(word))
    }

    /// The number of counters in these zones that are not zero.
    pub fn count_nonzero(&self, zones: std::ops::Range<u64>) -> u64 {
        let zones = self.zones.iter().take(zones.end as usize).skip(zones.start as usize);
        zones.map(|zone| u64::from(zone.nonzero)).sum()
    }

    /// Inserts whole zones. The counters from the start of the range on move behind it.
    pub fn insert_zeroes(&mut self, counters: std::ops::Range<u64>) {
        let [start, end] = [counters.start, counters.end].map(|at| (at / ZONE_LEN) as usize);
        if start < self.zones.len() {
            self.zones.splice(start..start, vec![Zone::default(); end - start]);
        }
    }

    fn zone_mut(&mut self, number: usize) -> &mut Zone {
        if number >= self.zones.len() {
            self.zones.resize_with(number + 1, Zone::default);
        }
        &mut self.zones[number]
    }

    /// Adds one to the counters in `mask`. Returns those that were zero.
    pub fn increment(&mut self, word: u64, mask: u64) -> u64 {
        let (zone, word) = locate(word);
        let zone = self.zone_mut(zone);
        let (mut carry, mut nonzero) = (mask, 0);
        for digit in zone.digits_mut(word) {
            nonzero |= *digit;
            (*digit, carry) = (*digit ^ carry, *digit & carry);
        }
        if carry != 0 {
            let top = zone.width();
            zone.set_width(top + 1);
            zone.digits_mut(word)[top] = carry;
        }
        zone.nonzero += (mask & !nonzero).count_ones();
        mask & !nonzero
    }

    /// Subtracts one from the counters in `mask`, and returns those that are now zero. Returns
    /// `None`, without effect, if one of them was zero already.
    pub fn decrement(&mut self, word: u64, mask: u64) -> Option<u64> {
        let (zone, word) = locate(word);
        let zone = self.zones.get_mut(zone).filter(|zone| mask & !zone.nonzero_in(word) == 0)?;
        let (mut borrow, mut nonzero) = (mask, 0);
        for digit in zone.digits_mut(word) {
            (*digit, borrow) = (*digit ^ borrow, !*digit & borrow);
            nonzero |= *digit;
        }
        zone.nonzero -= (mask & !nonzero).count_ones();
        if zone.nonzero == 0 {
            *zone = Zone::default();
        }
        Some(mask & !nonzero)
    }

    /// Encodes a zone: its number of digits, then its words.
    pub fn put_zone(&mut self, number: u32, bytes: &mut Vec<u8>) {
        let zone = self.zone_mut(number as usize);
        zone.narrow();
        bytes.put_u8(zone.width() as u8);
        bytes.extend(zone.words.iter().flat_map(|word| word.to_le_bytes()));
    }

    /// Replaces a zone with the result of `put_zone`. Returns whether that changed a counter.
    pub fn read_zone(&mut self, number: u32, bytes: &mut &[u8]) -> Result<bool, Malformed> {
        let width = usize::from(bytes.u8()?);
        let split = bytes.split_at_checked(width * WORDS * 8).filter(|_| width <= DIGITS_MAX);
        let (words, rest) = split.ok_or(Malformed("a zone of counters is too long"))?;
        *bytes = rest;
        let words = words.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect();
        let mut new = Zone { words, nonzero: 0 };
        new.nonzero = (0..WORDS).map(|word| new.nonzero_in(word).count_ones()).sum();
        let zone = self.zone_mut(number as usize);
        zone.narrow();
        Ok(std::mem::replace(zone, new) != *zone)
    }

    /// Whether all counters are equal.
    pub fn is_same(&mut self, other: &mut Self) -> bool {
        let zones = self.zones.len().max(other.zones.len());
        (0..zones).all(|number| {
            let (own, other) = (self.zone_mut(number), other.zone_mut(number));
            own.narrow();
            other.narrow();
            own == other
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::tests::seeded())]

        #[test]
        fn counters_match_a_plain_map(
            steps in prop::collection::vec((0..200u64, 1..150u64, prop::bool::weighted(0.7)), 1..200),
        ) {
            let (mut counts, mut model) = (Counts::default(), BTreeMap::<u64, u64>::new());
            for (offset, len, is_increment) in steps {
                let first = ZONE_LEN - 100 + offset;
                for (word, mask) in masks(first, len) {
                    let counters = || (0..64).filter(|bit| mask >> bit & 1 != 0);
                    let zeroes = |model: &BTreeMap<u64, u64>| {
                        let is_zero = |bit: &u64| model.get(&(word * 64 + bit)).is_none_or(|n| *n == 0);
                        counters().filter(is_zero).fold(0, |all, bit| all | 1 << bit)
                    };
                    prop_assert!(counters().all(|bit| (first..first + len).contains(&(word * 64 + bit))));
                    if is_increment {
                        prop_assert_eq!(counts.increment(word, mask), zeroes(&model));
                        counters().for_each(|bit| *model.entry(word * 64 + bit).or_default() += 1);
                    } else if zeroes(&model) != 0 {
                        prop_assert_eq!(counts.decrement(word, mask), None);
                    } else {
                        counters().for_each(|bit| *model.entry(word * 64 + bit).or_default() -= 1);
                        prop_assert_eq!(counts.decrement(word, mask), Some(zeroes(&model)));
                    }
                }
            }
            let (mut bytes, mut copy) = (Vec::new(), Counts::default());
            (0..2).for_each(|zone| counts.put_zone(zone, &mut bytes));
            let rest = &mut &bytes[..];
            (0..2).for_each(|zone| _ = copy.read_zone(zone, rest).unwrap());
            prop_assert!(rest.is_empty() && copy.is_same(&mut counts));
            prop_assert!(model.iter().all(|(counter, value)| copy.get(*counter) == *value));
            let nonzero = model.values().filter(|value| **value > 0).count();
            prop_assert_eq!(copy.count_nonzero(0..2), nonzero as u64);
        }
    }

    #[test]
    fn a_zone_takes_as_many_bits_as_its_highest_counter() {
        let mut counts = Counts::default();
        let bits = |counts: &Counts| counts.memory() * 8 / ZONE_LEN;
        for (references, expected) in [(1, 1), (14, 4), (1, 5)] {
            (0..references).for_each(|_| _ = counts.increment(7, 1));
            assert_eq!(bits(&counts), expected);
        }
        (0..16).for_each(|_| _ = counts.decrement(7, 1));
        assert_eq!(bits(&counts), 0);
    }
}
