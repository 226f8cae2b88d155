//! The volume never shrinks: once a size is acknowledged or observed, every later request sees at
//! least that size.

use crate::history::SizeObservation;

pub fn violations(observations: &[SizeObservation]) -> Vec<String> {
    let smaller = |later: &SizeObservation| {
        let known = observations.iter().filter(|known| known.told < later.asked);
        let (size, since) = known.map(|known| (known.size, known.told)).max()?;
        (later.size < size).then(|| format!("size: it was {size} at {since}: {later:?}"))
    };
    observations.iter().filter_map(smaller).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Moment;

    #[test]
    fn an_acknowledged_size_is_seen_by_later_requests() {
        let observation = |asked: Moment, told, size| SizeObservation { asked, told, size };
        let resize = observation(1, 4, 20);
        assert_eq!(violations(&[resize, observation(3, 5, 10), observation(6, 7, 20)]).len(), 0);
        assert_eq!(violations(&[resize, observation(5, 6, 10)]).len(), 1);
    }
}
