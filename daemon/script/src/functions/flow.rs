//! Follows the values in the registers of one function, to prove that it cannot change its library's state.
//!
//! The rule is local: a [shared](Shape) value may be read, but may not be written to or leave the function's registers.
//! If every function obeys it, then parameters, results and the contents of private tables are all private, which is
//! what each proof assumes. A method that returns `None` has failed to prove that.

use std::collections::BTreeMap;
use std::ops::Range;

use super::bytecode::{CONSTANT_BIT, Op, Prototype};
use super::state::{Shape, Tables};

/// The functions of the sandbox that may be given a shared value. They neither change nor keep their arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Builtin {
    /// Returns only private values.
    Reader,
    /// Returns `Next`, and its argument.
    Pairs,
    /// Returns a key and a value of its argument.
    Next,
    /// Returns values of its argument.
    Unpack,
    /// A table of functions, of which those with these names are readers.
    Library(&'static &'static str),
}

/// A call that has used `_G` may have replaced these, so its instance is never used again.
fn builtin(name: &[u8]) -> Option<Builtin> {
    Some(match name {
        b"tonumber" | b"tostring" | b"type" => Builtin::Reader,
        b"ipairs" | b"pairs" => Builtin::Pairs,
        b"next" => Builtin::Next,
        b"unpack" => Builtin::Unpack,
        b"cjson" => Builtin::Library(&"encode"),
        b"cmsgpack" => Builtin::Library(&"pack"),
        b"redis" | b"server" => Builtin::Library(&"call pcall"),
        b"string" => Builtin::Library(&"format"),
        b"table" => Builtin::Library(&"concat getn"),
        _ => return None,
    })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Register {
    Holds(Shape),
    Builtin(Builtin),
    /// A closure can read and write the register, which must therefore stay private.
    Captured,
}

const PRIVATE: Register = Register::Holds(Shape::Private);

impl Register {
    const fn shape(self) -> Shape {
        if let Self::Holds(shape) = self { shape } else { Shape::Private }
    }

    fn require_private(self) -> Option<()> {
        (self.shape() == Shape::Private).then_some(())
    }
}

/// The registers at one instruction.
#[derive(Clone)]
struct Frame {
    registers: Vec<Register>,
    /// The end of the values that the previous instruction has left, if their number varies. The last of these registers
    /// stands for all further values.
    top: usize,
}

impl Frame {
    /// An operand may also name a constant.
    fn get(&self, operand: usize) -> Register {
        self.registers.get(operand).copied().filter(|it| *it != Register::Captured).unwrap_or(PRIVATE)
    }

    fn set(&mut self, index: usize, value: Register) -> Option<()> {
        match self.registers.get_mut(index)? {
            Register::Captured => value.require_private()?,
            register => *register = value,
        }
        Some(())
    }

    fn require_private(&self, operands: impl IntoIterator<Item = usize>) -> Option<()> {
        operands.into_iter().try_for_each(|operand| self.get(operand).require_private())
    }

    /// The registers of a list. Lua encodes its length plus one, or 0 if the previous instruction determines its end.
    const fn list(&self, start: usize, encoded_len: usize) -> Range<usize> {
        if encoded_len == 0 { start..self.top } else { start..start + encoded_len - 1 }
    }
}

/// The proof for one function.
pub(super) struct Flow<'a> {
    function: &'a Prototype<'a>,
    /// For each upvalue, its shape if it outlives the call.
    upvalues: &'a [Option<Shape>],
    tables: &'a Tables,
    /// The steps that the library's proof may still take. This bounds its memory too.
    budget: &'a mut usize,
    /// For each target of a branch, a frame that covers all paths to it so far.
    entries: BTreeMap<usize, Frame>,
    pending: Vec<usize>,
}

impl<'a> Flow<'a> {
    pub(super) fn prove(
        function: &'a Prototype<'a>,
        upvalues: &'a [Option<Shape>],
        tables: &'a Tables,
        budget: &'a mut usize,
    ) -> Option<()> {
        let mut flow =
            Self { function, upvalues, tables, budget, entries: BTreeMap::new(), pending: Vec::new() };
        flow.branch(0, &Frame { registers: vec![PRIVATE; function.registers + 1], top: 0 })?;
        while let Some(start) = flow.pending.pop() {
            let mut frame = flow.entries.get(&start)?.clone();
            let mut next = Some(start);
            while let Some(at) = next {
                *flow.budget = flow.budget.checked_sub(1)?;
                next = flow.step(at, &mut frame)?;
            }
        }
        Some(())
    }

    /// Continues at a position later, unless its entry covers this frame already.
    fn branch(&mut self, target: usize, frame: &Frame) -> Option<()> {
        *self.budget = self.budget.checked_sub(frame.registers.len())?;
        let Some(entry) = self.entries.get_mut(&target) else {
            self.entries.insert(target, frame.clone());
            self.pending.push(target);
            return Some(());
        };
        let mut has_grown = false;
        for (old, new) in entry.registers.iter_mut().zip(&frame.registers) {
            let joined = match (*old, *new) {
                (old, new) if old == new => old,
                (Register::Captured, other) | (other, Register::Captured) => {
                    other.require_private()?;
                    Register::Captured
                }
                (old, new) => Register::Holds(self.tables.join(old.shape(), new.shape())),
            };
            has_grown |= std::mem::replace(old, joined) != joined;
        }
        self.pending.extend(has_grown.then_some(target));
        Some(())
    }

    /// Applies an instruction. Returns the position of the next, unless the path ends or branches.
    fn step(&mut self, at: usize, frame: &mut Frame) -> Option<Option<usize>> {
        let instruction = *self.function.code.get(at)?;
        let (a, b, c) = instruction.operands();
        let mut next = at + 1;
        match instruction.op()? {
            Op::Move => frame.set(a, frame.get(b))?,
            Op::Make => frame.set(a, PRIVATE)?,
            Op::LoadBool => {
                frame.set(a, PRIVATE)?;
                next += usize::from(c != 0);
            }
            Op::LoadNil => (a..=b).try_for_each(|index| frame.set(index, PRIVATE))?,
            Op::GetUpvalue => frame.set(a, self.upvalues.get(b)?.map_or(PRIVATE, Register::Holds))?,
            Op::GetGlobal => {
                let name = (*self.function.strings.get(instruction.wide_operand())?)?;
                frame.set(a, builtin(name).map_or(PRIVATE, Register::Builtin))?;
            }
            Op::GetTable => frame.set(a, self.index(frame, b, c)?)?,
            Op::Method => {
                let method = self.index(frame, b, c)?;
                frame.set(a + 1, frame.get(b))?;
                frame.set(a, method)?;
            }
            Op::SetGlobal => frame.require_private([a])?,
            Op::SetUpvalue if self.upvalues.get(b)?.is_some() => return None,
            Op::SetUpvalue => frame.require_private([a])?,
            Op::SetTable => frame.require_private([a, b, c])?,
            // A metamethod of one operand would get the other. Comparisons need the same metamethod in both.
            Op::Arithmetic => frame.require_private([b, c]).and_then(|()| frame.set(a, PRIVATE))?,
            Op::Concat => frame.require_private(b..=c).and_then(|()| frame.set(a, PRIVATE))?,
            Op::Jump => return self.branch(instruction.target(next)?, frame).map(|()| None),
            Op::Test => self.branch(next + 1, frame)?,
            Op::TestSet => self.branch(next + 1, frame).and_then(|()| frame.set(a, frame.get(b)))?,
            Op::Call => self.call(frame, (a, b), (a, c))?,
            Op::Return => return frame.require_private(frame.list(a, b)).map(|()| None),
            Op::NumericLoop => {
                self.branch(next, frame)?;
                frame.set(a + 3, PRIVATE)?;
                return self.branch(instruction.target(next)?, frame).map(|()| None);
            }
            Op::GenericLoop => {
                self.call(frame, (a, 3), (a + 3, c + 1))?;
                self.branch(next + 1, frame)?;
                frame.set(a + 2, frame.get(a + 3))?;
            }
            Op::SetList => {
                frame.require_private(if b == 0 { a..frame.top } else { a..a + b + 1 })?;
                next += usize::from(c == 0);
            }
            Op::Close => {
                let closed = frame.registers.get_mut(a..)?.iter_mut();
                closed.filter(|it| **it == Register::Captured).for_each(|it| *it = PRIVATE);
            }
            Op::Closure => {
                let closure = self.function.closure(at)?;
                frame.set(a, PRIVATE)?;
                for capture in closure.captures.iter().filter(|it| it.op() == Some(Op::Move)) {
                    let register = frame.registers.get_mut(capture.operands().1)?;
                    std::mem::replace(register, Register::Captured).require_private()?;
                }
                next = closure.next;
            }
            Op::Vararg => {
                frame.top = a + 1;
                frame.list(a, b).try_for_each(|index| frame.set(index, PRIVATE))?;
            }
        }
        Some(Some(next))
    }

    fn index(&self, frame: &Frame, table: usize, key: usize) -> Option<Register> {
        // The metamethod of a private table would get the key.
        frame.require_private([key])?;
        let name = key.checked_sub(CONSTANT_BIT).and_then(|index| *self.function.strings.get(index)?);
        Some(match frame.get(table) {
            Register::Builtin(Builtin::Library(readers))
                if readers.split(' ').any(|it| Some(it.as_bytes()) == name) =>
            {
                Register::Builtin(Builtin::Reader)
            }
            table => Register::Holds(self.tables.element(table.shape(), name)),
        })
    }

    /// Applies the call of a register. The arguments follow it, and both lists come with their encoded lengths.
    fn call(
        &self,
        frame: &mut Frame,
        (callee, arguments): (usize, usize),
        (start, results): (usize, usize),
    ) -> Option<()> {
        let tables = self.tables;
        let shapes = frame.list(callee + 1, arguments).map(|index| frame.get(index).shape());
        let given = shapes.reduce(|first, second| tables.join(first, second)).unwrap_or(Shape::Private);
        let element = Register::Holds(tables.element(given, None));
        let (first, rest) = match frame.get(callee) {
            Register::Builtin(Builtin::Reader) => (PRIVATE, [PRIVATE; 2]),
            Register::Builtin(Builtin::Pairs) => {
                (Register::Builtin(Builtin::Next), [Register::Holds(given), PRIVATE])
            }
            Register::Builtin(Builtin::Next) => (Register::Holds(tables.key(given)), [element, PRIVATE]),
            Register::Builtin(Builtin::Unpack) => (element, [element; 2]),
            _ => Register::Holds(given).require_private().map(|()| (PRIVATE, [PRIVATE; 2]))?,
        };
        if results == 0 {
            frame.top = start + 1;
            return frame.set(start, Register::Holds(tables.join(first.shape(), rest[0].shape())));
        }
        let values = [first, rest[0]].into_iter().chain(std::iter::repeat(rest[1]));
        frame.list(start, results).zip(values).try_for_each(|(index, value)| frame.set(index, value))
    }
}
