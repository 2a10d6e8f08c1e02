//! Reads what Lua 5.1 has compiled, in the format of its `ldump.c` and `lopcodes.h`. Nothing here is ever executed.

/// The length of a dump's header.
const HEADER_BYTES: usize = 12;
/// An operand with this bit names a constant instead of a register.
pub(super) const CONSTANT_BIT: usize = 256;
/// Is added to the distance of a jump.
const JUMP_BIAS: usize = (1 << 17) - 1;

/// The operations, as far as their differences matter for what a register holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Op {
    Move,
    /// Sets a register to a constant, a new table, or the result of a unary operator.
    Make,
    LoadBool,
    LoadNil,
    GetUpvalue,
    GetGlobal,
    GetTable,
    SetGlobal,
    SetUpvalue,
    SetTable,
    Method,
    Arithmetic,
    Concat,
    Jump,
    /// Skips the next instruction, or does not.
    Test,
    TestSet,
    Call,
    Return,
    NumericLoop,
    GenericLoop,
    SetList,
    Close,
    Closure,
    Vararg,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Instruction(u32);

impl Instruction {
    pub(super) const fn op(self) -> Option<Op> {
        Some(match self.0 & 0x3f {
            0 => Op::Move,
            1 | 10 | 18..=20 => Op::Make,
            2 => Op::LoadBool,
            3 => Op::LoadNil,
            4 => Op::GetUpvalue,
            5 => Op::GetGlobal,
            6 => Op::GetTable,
            7 => Op::SetGlobal,
            8 => Op::SetUpvalue,
            9 => Op::SetTable,
            11 => Op::Method,
            12..=17 => Op::Arithmetic,
            21 => Op::Concat,
            22 | 32 => Op::Jump,
            23..=26 => Op::Test,
            27 => Op::TestSet,
            28 | 29 => Op::Call,
            30 => Op::Return,
            31 => Op::NumericLoop,
            33 => Op::GenericLoop,
            34 => Op::SetList,
            35 => Op::Close,
            36 => Op::Closure,
            37 => Op::Vararg,
            _ => return None,
        })
    }

    /// The operands A, B and C.
    pub(super) const fn operands(self) -> (usize, usize, usize) {
        let bits = self.0 as usize;
        (bits >> 6 & 0xff, bits >> 23, bits >> 14 & 0x1ff)
    }

    /// The operand that takes the place of both B and C.
    pub(super) const fn wide_operand(self) -> usize {
        self.0 as usize >> 14
    }

    /// Where this jump leads, given the position after it.
    pub(super) const fn target(self, next: usize) -> Option<usize> {
        (next + self.wide_operand()).checked_sub(JUMP_BIAS)
    }
}

/// A local variable, and the instructions in its scope.
#[derive(Debug)]
pub(super) struct Local<'a> {
    pub(super) name: &'a [u8],
    pub(super) start: usize,
    pub(super) end: usize,
}

/// A compiled function.
#[derive(Debug)]
pub(super) struct Prototype<'a> {
    pub(super) line: usize,
    pub(super) upvalues: usize,
    pub(super) registers: usize,
    pub(super) code: Vec<Instruction>,
    /// The constants, with `None` for any but a string.
    pub(super) strings: Vec<Option<&'a [u8]>>,
    pub(super) children: Vec<Prototype<'a>>,
    pub(super) locals: Vec<Local<'a>>,
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.split_off(..N)?.try_into().ok()
    }

    fn number(&mut self) -> Option<usize> {
        self.array().map(|bytes| u32::from_ne_bytes(bytes) as usize)
    }

    fn string(&mut self) -> Option<&'a [u8]> {
        let len = usize::from_ne_bytes(self.array()?);
        self.0.split_off(..len).map(|text| text.strip_suffix(b"\0").unwrap_or(text))
    }

    fn list<T>(&mut self, item: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.number()?).map(|_| item(self)).collect()
    }

    fn constant(&mut self) -> Option<Option<&'a [u8]>> {
        // The types are nil, a boolean, a number and a string.
        match self.array()? {
            [0] => Some(None),
            [1] => self.array::<1>().map(|_| None),
            [3] => self.array::<8>().map(|_| None),
            [4] => self.string().map(Some),
            _ => None,
        }
    }

    /// Lua's parser limits the nesting of functions, and so the depth of this recursion.
    fn prototype(&mut self) -> Option<Prototype<'a>> {
        let _source = self.string()?;
        let line = self.number()?;
        let _last_line = self.number()?;
        let [upvalues, _parameters, _is_vararg, registers] = self.array()?.map(usize::from);
        let code = self.list(|it| it.array().map(|bytes| Instruction(u32::from_ne_bytes(bytes))))?;
        let strings = self.list(Self::constant)?;
        let children = self.list(Self::prototype)?;
        let _lines = self.list(Self::number)?;
        let locals =
            self.list(|it| Some(Local { name: it.string()?, start: it.number()?, end: it.number()? }))?;
        let _upvalue_names = self.list(Self::string)?;
        Some(Prototype { line, upvalues, registers, code, strings, children, locals })
    }
}

/// One closure that a function creates.
pub(super) struct Closure<'a> {
    pub(super) prototype: &'a Prototype<'a>,
    /// For each upvalue, a `Move` from a register of the creator, or a `GetUpvalue` of one of the creator's upvalues.
    pub(super) captures: &'a [Instruction],
    /// The position of the next instruction.
    pub(super) next: usize,
}

impl<'a> Prototype<'a> {
    /// Reads the dump of a whole chunk.
    pub(super) fn parse(dump: &'a [u8]) -> Option<Self> {
        let mut reader = Reader(dump.get(HEADER_BYTES..)?);
        reader.prototype().filter(|_| reader.0.is_empty())
    }

    /// The closure that the `Closure` instruction at this position creates.
    pub(super) fn closure(&self, at: usize) -> Option<Closure<'_>> {
        let prototype = self.children.get(self.code.get(at)?.wide_operand())?;
        let next = at + 1 + prototype.upvalues;
        Some(Closure { prototype, captures: self.code.get(at + 1..next)?, next })
    }

    /// The positions of all instructions with this operation.
    pub(super) fn positions(&self, op: Op) -> impl Iterator<Item = usize> {
        let mut is_data = false;
        (0..self.code.len()).filter(move |at| {
            let instruction = self.code[*at];
            let own = instruction.op().filter(|_| !is_data);
            // In a very long list, a number follows this instruction.
            is_data = own == Some(Op::SetList) && instruction.operands().2 == 0;
            own == Some(op)
        })
    }
}
