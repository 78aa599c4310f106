//! The ratio of two builds' figures, with a confidence interval: Student's t-interval for the logarithms of paired ratios.
//!
//! The interval covers the variation between the samples of one start. It does not cover that between starts, as from
//! the layout of memory. Source: Kalibera and Jones, "Rigorous Benchmarking in Reasonable Time", ISMM 2013.

/// Degrees of freedom, and the 99.5% quantile of Student's t-distribution. Source: the NIST/SEMATECH e-Handbook of
/// Statistical Methods, 1.3.6.7.2.
#[rustfmt::skip]
const QUANTILES: [(usize, f64); 14] = [
    (1, 63.657), (2, 9.925), (3, 5.841), (4, 4.604), (5, 4.032), (6, 3.707), (7, 3.499), (9, 3.250), (11, 3.106),
    (14, 2.977), (19, 2.861), (29, 2.756), (49, 2.680), (99, 2.626),
];

/// A geometric mean, and the bounds that contain the true ratio with a confidence of 99%.
#[derive(Clone, Copy, Debug, serde::Serialize)]
pub struct Ratio {
    pub mean: f64,
    pub low: f64,
    pub high: f64,
}

impl Ratio {
    /// Divides `values` by `base`, round by round. Returns `None` with fewer than two rounds, or if a value is zero.
    pub fn of(values: &[f64], base: &[f64]) -> Option<Self> {
        let logs: Vec<f64> = values.iter().zip(base).map(|(value, base)| (value / base).ln()).collect();
        let (_, quantile) = QUANTILES.iter().rfind(|(degrees, _)| *degrees < logs.len())?;
        let count = logs.len() as f64;
        let mean = logs.iter().sum::<f64>() / count;
        if !mean.is_finite() {
            return None;
        }
        let variance = logs.iter().map(|log| (log - mean).powi(2)).sum::<f64>() / (count - 1.0);
        let margin = quantile * (variance / count).sqrt();
        Some(Self { mean: mean.exp(), low: (mean - margin).exp(), high: (mean + margin).exp() })
    }
}

impl std::fmt::Display for Ratio {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:.3} ({:.3} to {:.3})", self.mean, self.low, self.high)?;
        if self.low > 1.0 {
            write!(f, " higher")?;
        } else if self.high < 1.0 {
            write!(f, " lower")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn noise_that_both_builds_share_does_not_hide_a_difference() {
        let base = [100.0, 300.0, 200.0, 100.0];
        let text = |values: [f64; 4]| Ratio::of(&values, &base).expect("there are enough rounds").to_string();
        assert_eq!(text([103.0, 309.0, 206.0, 103.0]), "1.030 (1.030 to 1.030) higher");
        assert_eq!(text([50.0, 150.0, 100.0, 50.0]), "0.500 (0.500 to 0.500) lower");
        assert_eq!(text([125.0, 240.0, 250.0, 80.0]), "1.000 (0.471 to 2.122)");
    }

    #[test]
    fn one_round_or_a_zero_gives_no_ratio() {
        assert!(Ratio::of(&[1.0], &[1.0]).is_none());
        assert!(Ratio::of(&[1.0, 1.0], &[1.0, 0.0]).is_none());
    }
}
