//! Medians, quartiles and paired ratios.

use serde::Serialize;

/// A median with its lower and upper quartiles.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(super) struct Quartiles {
    pub(super) median: f64,
    pub(super) lower_quartile: f64,
    pub(super) upper_quartile: f64,
}

impl Quartiles {
    /// Computes the quartiles, or returns `None` if `values` is empty. Interpolates linearly
    /// (Hyndman and Fan's type 7, the default in R and NumPy).
    pub(super) fn of(mut values: Vec<f64>) -> Option<Quartiles> {
        values.sort_by(f64::total_cmp);
        let at = |quantile: f64| {
            let place = quantile * (values.len().checked_sub(1)? as f64);
            let (low, high) = (place.floor(), place.ceil());
            let (below, above) = (values.get(low as usize)?, values.get(high as usize)?);
            Some(below + (above - below) * (place - low))
        };
        Some(Quartiles { median: at(0.5)?, lower_quartile: at(0.25)?, upper_quartile: at(0.75)? })
    }
}

/// Returns the ratio of each pair, skipping incomplete pairs and zero denominators.
pub(super) fn ratios(pairs: impl IntoIterator<Item = (Option<f64>, Option<f64>)>) -> Vec<f64> {
    let ratio = |(ours, theirs): (Option<f64>, Option<f64>)| match (ours, theirs) {
        (Some(ours), Some(theirs)) if theirs != 0.0 => Some(ours / theirs),
        _ => None,
    };
    pairs.into_iter().filter_map(ratio).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quartiles(values: &[f64]) -> Option<[f64; 3]> {
        let quartiles = Quartiles::of(values.to_vec())?;
        Some([quartiles.lower_quartile, quartiles.median, quartiles.upper_quartile])
    }

    #[test]
    fn quartiles_are_those_of_other_programs() {
        // As `numpy.quantile(values, [0.25, 0.5, 0.75])` gives them.
        assert_eq!(quartiles(&[]), None);
        assert_eq!(quartiles(&[7.0]), Some([7.0, 7.0, 7.0]));
        assert_eq!(quartiles(&[2.0, 1.0]), Some([1.25, 1.5, 1.75]));
        assert_eq!(quartiles(&[3.0, 1.0, 2.0]), Some([1.5, 2.0, 2.5]));
        assert_eq!(quartiles(&[4.0, 1.0, 3.0, 2.0]), Some([1.75, 2.5, 3.25]));
        assert_eq!(quartiles(&[50.0, 10.0, 20.0, 40.0, 30.0]), Some([20.0, 30.0, 40.0]));
    }

    #[test]
    fn ratios_are_of_pairs_and_not_of_medians() {
        // The machine was half as fast in the second round, for both.
        let pairs = [(Some(10.0), Some(5.0)), (Some(4.0), Some(2.0)), (Some(9.0), Some(3.0))];
        assert_eq!(ratios(pairs), [2.0, 2.0, 3.0]);
        assert_eq!(Quartiles::of(ratios(pairs)).unwrap().median, 2.0);
        let missing = [(None, Some(1.0)), (Some(1.0), None), (Some(1.0), Some(0.0))];
        assert!(ratios(missing).is_empty());
    }
}
