//! Describes the values that a library's body has left in its variables.

use std::collections::BTreeMap;

use mlua::{Table, Value};

/// The depth of a value that may be anything.
const ANY_DEPTH: u8 = u8::MAX;
/// Tables that are nested more deeply count as anything.
const DEPTH_MAX: u8 = 16;
/// A field with a longer name is known only by its table's depth. Many tables can share one long name, whose copies no
/// limit of the interpreter would count.
const NAME_BYTES_MAX: usize = 64;

/// What is known of a value. A *shared* value may be a table that outlives the call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    /// No shared table: a scalar, a function, or a table that the call has created.
    Private,
    /// The shared table with this index in [`Tables`].
    Table(u32),
    /// A private value, or shared tables that are nested at most this deeply.
    Within(u8),
}

impl Shape {
    pub(super) const ANY: Self = Self::Within(ANY_DEPTH);

    const fn of_depth(depth: u8) -> Self {
        if depth == 0 { Self::Private } else { Self::Within(depth) }
    }
}

struct Summary {
    /// 1 if the table contains no table.
    depth: u8,
    /// The fields that hold tables.
    fields: BTreeMap<Vec<u8>, Shape>,
}

/// The shared tables. The body cannot give them metatables.
#[derive(Default)]
pub(super) struct Tables {
    summaries: Vec<Summary>,
    by_address: BTreeMap<usize, Shape>,
}

impl Tables {
    /// Adds the tables that a variable leads to.
    pub(super) fn add(&mut self, value: &Value) -> mlua::Result<Shape> {
        self.add_within(value, DEPTH_MAX)
    }

    fn add_within(&mut self, value: &Value, levels: u8) -> mlua::Result<Shape> {
        let Value::Table(table) = value else { return Ok(Shape::Private) };
        let address = table.to_pointer().addr();
        if let Some(shape) = self.by_address.get(&address) {
            return Ok(*shape);
        }
        // A cycle meets this entry.
        self.by_address.insert(address, Shape::ANY);
        let Some(levels) = levels.checked_sub(1) else { return Ok(Shape::ANY) };
        let summary = self.summarize(table, levels)?;
        let shape = Shape::Table(self.summaries.len() as u32);
        self.summaries.push(summary);
        self.by_address.insert(address, shape);
        Ok(shape)
    }

    fn summarize(&mut self, table: &Table, levels: u8) -> mlua::Result<Summary> {
        let mut summary = Summary { depth: 1, fields: BTreeMap::new() };
        table.for_each(|key: Value, value: Value| {
            let shape = self.add_within(&value, levels)?;
            let depth = if key.is_table() { ANY_DEPTH } else { self.depth(shape).saturating_add(1) };
            summary.depth = summary.depth.max(depth);
            if let Some(name) = key.as_string().filter(|_| shape != Shape::Private)
                && name.as_bytes().len() <= NAME_BYTES_MAX
            {
                summary.fields.insert(name.as_bytes().to_vec(), shape);
            }
            Ok(())
        })?;
        Ok(summary)
    }

    fn depth(&self, shape: Shape) -> u8 {
        match shape {
            Shape::Private => 0,
            Shape::Table(index) => self.summaries[index as usize].depth,
            Shape::Within(depth) => depth,
        }
    }

    /// A shape that covers both.
    pub(super) fn join(&self, first: Shape, second: Shape) -> Shape {
        if first == second { first } else { Shape::of_depth(self.depth(first).max(self.depth(second))) }
    }

    /// The shape of a value in a table, under a name if that is known.
    pub(super) fn element(&self, table: Shape, name: Option<&[u8]>) -> Shape {
        match (table, name.filter(|name| name.len() <= NAME_BYTES_MAX), self.depth(table)) {
            (Shape::Table(index), Some(name), _) => {
                self.summaries[index as usize].fields.get(name).copied().unwrap_or(Shape::Private)
            }
            (_, _, ANY_DEPTH) => Shape::ANY,
            (_, _, depth) => Shape::of_depth(depth.saturating_sub(1)),
        }
    }

    /// The shape of a table's keys.
    pub(super) fn key(&self, table: Shape) -> Shape {
        if self.depth(table) == ANY_DEPTH { Shape::ANY } else { Shape::Private }
    }
}
