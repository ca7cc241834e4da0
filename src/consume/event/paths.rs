//! Follows many paths into a JSON value at once, so that each object's members are visited only once.

use crate::codec::json::{Kind, Value};

/// The paths, merged at their common beginnings. A *node* stands for the steps that lead to it.
pub struct PathTree {
    /// For each node its steps, each with the node that it leads to, sorted by [`order`].
    steps: Vec<Vec<(String, usize)>>,
    parents: Vec<Option<usize>>,
}

impl Default for PathTree {
    fn default() -> Self {
        PathTree {
            steps: vec![Vec::new()],
            parents: vec![None],
        }
    }
}

/// Most names differ in their lengths, which are cheaper to compare.
fn order(name: &str) -> (usize, &str) {
    (name.len(), name)
}

impl PathTree {
    pub const ROOT: usize = 0;

    /// Returns the node at the end of the path.
    pub fn add(&mut self, path: &[String]) -> usize {
        path.iter()
            .fold(Self::ROOT, |node, step| match self.search(node, step) {
                Ok(at) => self.steps[node][at].1,
                Err(at) => {
                    let next = self.steps.len();
                    self.steps[node].insert(at, (step.clone(), next));
                    self.steps.push(Vec::new());
                    self.parents.push(Some(node));
                    next
                }
            })
    }

    pub fn is_empty(&self) -> bool {
        self.steps[Self::ROOT].is_empty()
    }

    /// Lists the nodes on the way from this one back to the root.
    pub fn ancestors(&self, node: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(self.parents[node], |it| self.parents[*it])
    }

    fn search(&self, node: usize, name: &str) -> Result<usize, usize> {
        self.steps[node].binary_search_by_key(&order(name), |(step, _)| order(step))
    }

    /// Fills `found` with the index of each node's value. Of two members with one name the last counts, as in `jsonb`.
    pub fn find(&self, root: Option<Value<'_>>, found: &mut Vec<Option<u32>>) {
        found.clear();
        found.resize(self.steps.len(), None);
        let Some(root) = root else { return };
        found[Self::ROOT] = Some(root.index());
        // A node has a higher number than its parent.
        for (node, steps) in self.steps.iter().enumerate() {
            let Some(at) = found[node].filter(|_| !steps.is_empty()) else {
                continue;
            };
            let value = root.at(at);
            for (name, member) in value.members() {
                if let Ok(at) = self.search(node, name) {
                    found[steps[at].1] = Some(member.index());
                }
            }
            if value.kind() == Kind::Array {
                for (step, next) in steps {
                    let item = step
                        .parse()
                        .ok()
                        .and_then(|number| value.items().nth(number));
                    found[*next] = item.map(Value::index);
                }
            }
        }
    }
}
