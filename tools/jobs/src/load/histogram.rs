//! Counts latencies.

/// A histogram of latencies in nanoseconds. Its buckets are about 3 % wide, 32 for each power of two. Recording does
/// not allocate.
pub struct Histogram {
    buckets: Vec<u64>,
    count: u64,
    /// The sum of all values.
    pub sum: u128,
    squares: f64,
    /// The least value.
    pub min: u64,
    /// The greatest value.
    pub max: u64,
}

const STEPS: u32 = 5;

impl Default for Histogram {
    fn default() -> Self {
        Histogram {
            buckets: vec![0; 64 << STEPS],
            count: 0,
            sum: 0,
            squares: 0.0,
            min: u64::MAX,
            max: 0,
        }
    }
}

impl Histogram {
    /// Adds the values of another one.
    pub fn merge(&mut self, other: &Histogram) {
        self.buckets
            .iter_mut()
            .zip(&other.buckets)
            .for_each(|(own, other)| *own += other);
        self.count += other.count;
        self.sum += other.sum;
        self.squares += other.squares;
        (self.min, self.max) = (self.min.min(other.min), self.max.max(other.max));
    }

    fn index(value: u64) -> usize {
        if value < 1 << STEPS {
            return value as usize;
        }
        let shift = 63 - value.leading_zeros() - STEPS;
        (((shift + 1) as usize) << STEPS) + ((value >> shift) as usize - (1 << STEPS))
    }

    /// The largest value that falls into a bucket.
    fn top(index: usize) -> u64 {
        if index < 1 << STEPS {
            return index as u64;
        }
        let shift = (index >> STEPS) as u32 - 1;
        let low = ((index & ((1 << STEPS) - 1)) as u64 + (1 << STEPS)) << shift;
        low + (1 << shift) - 1
    }

    /// Adds a value.
    #[inline]
    pub fn record(&mut self, nanoseconds: u64) {
        self.buckets[Self::index(nanoseconds)] += 1;
        self.count += 1;
        self.sum += u128::from(nanoseconds);
        self.squares += nanoseconds as f64 * nanoseconds as f64;
        self.min = self.min.min(nanoseconds);
        self.max = self.max.max(nanoseconds);
    }

    /// The number of values.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Their mean.
    pub fn mean(&self) -> f64 {
        if self.count == 0 {
            0.0
        } else {
            self.sum as f64 / self.count as f64
        }
    }

    /// Their standard deviation.
    pub fn deviation(&self) -> f64 {
        let mean = self.mean();
        (self.squares / self.count.max(1) as f64 - mean * mean)
            .max(0.0)
            .sqrt()
    }

    /// The latency that `percent` of all requests do not exceed.
    pub fn percentile(&self, percent: f64) -> u64 {
        let wanted = (self.count as f64 * percent / 100.0).ceil().max(1.0) as u64;
        let mut seen = 0;
        for (index, &count) in self.buckets.iter().enumerate() {
            seen += count;
            if seen >= wanted {
                return Self::top(index).min(self.max);
            }
        }
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_cover_all_values_in_order() {
        let mut last = 0;
        for value in (0..20)
            .flat_map(|shift| (0..64).map(move |step| (64 + step) << shift))
            .chain(0..64)
        {
            let index = Histogram::index(value);
            assert!(Histogram::top(index) >= value, "{value} above its bucket");
            assert!(
                index == 0 || Histogram::top(index - 1) < value,
                "{value} below its bucket"
            );
            last = last.max(index);
        }
        assert!(Histogram::index(u64::MAX) < 64 << STEPS && last > 0);
    }

    #[test]
    fn percentiles_are_within_a_bucket() {
        let mut histogram = Histogram::default();
        (1..=1000).for_each(|n| histogram.record(n * 1000));
        for percent in [50.0, 90.0, 99.0] {
            let exact = percent * 10.0 * 1000.0;
            let got = histogram.percentile(percent) as f64;
            assert!(
                got >= exact && got <= exact * 1.04,
                "p{percent}: {got} instead of {exact}"
            );
        }
        assert_eq!(histogram.percentile(100.0), 1_000_000);
        // The standard deviation of the numbers 1 to n is the root of (n² - 1) / 12.
        assert!(
            (histogram.deviation() - 288_674.99).abs() < 0.01,
            "{}",
            histogram.deviation()
        );
    }
}
