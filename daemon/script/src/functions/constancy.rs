//! Proves that no call can change the variables and tables that a library's body has created.
//!
//! Lua shows no upvalues without its unsafe `debug` library. So the body gets a last statement that returns the top-level
//! variables which its functions use. Any other variable that outlives the body may hold anything.

use std::collections::BTreeSet;

use mlua::Table;

use super::bytecode::{Local, Op, Prototype};
use super::flow::Flow;
use super::state::{Shape, Tables};

/// The most steps of a proof. A library of the greatest size normally takes half as many.
const STEPS_MAX: usize = 2 << 20;

/// A library's compiled body.
pub(super) struct Body<'a> {
    main: Prototype<'a>,
    /// The registers of the variables that the added statement returns, in order.
    reported: Vec<usize>,
}

impl<'a> Body<'a> {
    /// Reads a dump. A body that may return early is refused, since that result could pass for the added statement's.
    pub(super) fn parse(dump: &'a [u8]) -> Option<Self> {
        let main = Prototype::parse(dump).filter(|main| main.positions(Op::Return).count() == 1)?;
        let mut body = Self { main, reported: Vec::new() };
        let variables = body.variables();
        let mut captured = BTreeSet::new();
        for at in body.main.positions(Op::Closure) {
            let closure = body.main.closure(at)?;
            let registers = closure.captures.iter().map(|capture| capture.operands().1);
            captured
                .extend(registers.filter(|it| variables.get(*it).is_some_and(|it| it.start <= closure.next)));
        }
        // The name of a variable that a later one hides would return the latter.
        captured.retain(|&at| variables[at + 1..].iter().all(|later| later.name != variables[at].name));
        body.reported = captured.into_iter().collect();
        Some(body)
    }

    /// The variables that are in scope at the end, by register.
    fn variables(&self) -> Vec<&Local<'a>> {
        self.main.locals.iter().filter(|local| local.end + 1 == self.main.code.len()).collect()
    }

    /// The statement to add to the source.
    pub(super) fn last_statement(&self) -> Vec<u8> {
        let variables = self.variables();
        let names = Vec::from_iter(self.reported.iter().map(|at| variables[*at].name));
        [b"\nreturn {", &names.join(&b',')[..], b"}"].concat()
    }

    /// Whether the library is constant, given the result of the added statement, and the first lines of the functions
    /// that the body has called.
    pub(super) fn is_constant(&self, values: &Table, called: &BTreeSet<usize>) -> mlua::Result<bool> {
        let mut proof = Proof { tables: Tables::default(), called, budget: STEPS_MAX };
        let variables = self.variables();
        let mut known = vec![None; variables.len()];
        for (index, register) in (1..).zip(&self.reported) {
            known[*register] = Some((variables[*register].start, proof.tables.add(&values.raw_get(index)?)?));
        }
        // Before a variable's scope begins, its register may belong to a variable of a block.
        let shape = |register: usize, at: usize| match known.get(register) {
            Some(Some((start, shape))) if *start <= at => Some(*shape),
            _ => Some(Shape::ANY),
        };
        Ok(proof.prove_children(&self.main, &[], &shape).is_some())
    }
}

struct Proof<'a> {
    tables: Tables,
    called: &'a BTreeSet<usize>,
    budget: usize,
}

impl Proof<'_> {
    /// Proves all functions that are nested in one. `local` gives the shape of a register that is captured at a position,
    /// if that variable may outlive the body.
    fn prove_children(
        &mut self,
        parent: &Prototype<'_>,
        upvalues: &[Option<Shape>],
        local: &dyn Fn(usize, usize) -> Option<Shape>,
    ) -> Option<()> {
        for at in parent.positions(Op::Closure) {
            let closure = parent.closure(at)?;
            let inherited =
                closure.captures.iter().map(|capture| match (capture.op()?, capture.operands().1) {
                    (Op::Move, register) => Some(local(register, closure.next)),
                    (_, index) => upvalues.get(index).copied(),
                });
            let inherited: Vec<_> = inherited.collect::<Option<_>>()?;
            Flow::prove(closure.prototype, &inherited, &self.tables, &mut self.budget)?;
            // The variables of a function that the body has never called belong to one call.
            let own = self.called.contains(&closure.prototype.line).then_some(Shape::ANY);
            self.prove_children(closure.prototype, &inherited, &|_, _| own)?;
        }
        Some(())
    }
}
