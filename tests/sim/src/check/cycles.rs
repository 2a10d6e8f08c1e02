//! The dependency graph of transactions (Adya, "Weak Consistency", 1999). With real-time edges, a history is strictly
//! serializable if its graph has no cycle.

/// Why one transaction precedes another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Edge {
    /// The later transaction overwrote the earlier one's write.
    WriteWrite,
    /// The later transaction read the earlier one's write.
    WriteRead,
    /// The later transaction overwrote a value that the earlier one read.
    ReadWrite,
    /// The earlier transaction ended before the later one began.
    RealTime,
}

/// The dependency graph. The first `transactions` vertices are transactions. The rest are auxiliary points in time,
/// which keep the number of real-time edges linear in the number of transactions.
#[derive(Debug)]
pub(crate) struct Graph {
    transactions: usize,
    edges: Vec<Vec<(usize, Edge)>>,
}

impl Graph {
    pub(crate) fn new(transactions: usize) -> Self {
        Self { transactions, edges: vec![Vec::new(); transactions] }
    }

    pub(crate) fn add(&mut self, from: usize, to: usize, edge: Edge) {
        if from != to {
            self.edges[from].push((to, edge));
        }
    }

    /// Adds the real-time edges. Each item of `spans` is `(transaction, start, end)`.
    pub(crate) fn add_real_time(&mut self, spans: impl Iterator<Item = (usize, u64, u64)>) {
        let mut spans: Vec<_> = spans.collect();
        spans.sort_unstable_by_key(|(at, _, end)| (*end, *at));
        let first = self.edges.len();
        self.edges.resize(first + spans.len() + 1, Vec::new());
        for (moment, (at, start, _)) in (first..).zip(&spans) {
            self.add(*at, moment, Edge::RealTime);
            self.add(moment, moment + 1, Edge::RealTime);
            if let Some(last) = spans.partition_point(|(_, _, end)| end < start).checked_sub(1) {
                self.add(first + last, *at, Edge::RealTime);
            }
        }
    }

    /// The transactions of a cycle, each with the edge to the next. Empty if there is none.
    pub(crate) fn cycle(&self) -> Vec<(usize, Edge)> {
        let mut followed = vec![0; self.edges.len()];
        let mut is_on_path = vec![false; self.edges.len()];
        for root in 0..self.transactions {
            let mut path = vec![root];
            while let Some(at) = path.last().copied() {
                is_on_path[at] = true;
                let Some((next, _)) = self.edges[at].get(followed[at]) else {
                    is_on_path[at] = false;
                    path.pop();
                    continue;
                };
                followed[at] += 1;
                if is_on_path[*next] {
                    let cycle =
                        path.iter().skip_while(|at| *at != next).filter(|at| **at < self.transactions);
                    return cycle.map(|at| (*at, self.edges[*at][followed[*at] - 1].1)).collect();
                }
                path.push(*next);
            }
        }
        Vec::new()
    }
}
