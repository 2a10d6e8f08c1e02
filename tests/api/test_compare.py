"""Plants changes in a small workspace. This also shows whether the toolchain's rustdoc JSON is still understood."""

import os
import re
import subprocess
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from compare import compare

# In these sources, «old|new» marks a change.
WIRE = """
pub enum Exported { A, «|B» }
pub struct Reached { pub inner: Vec<Option<Alias>>, «|pub added: u8» }
pub type Alias = (Deep, private::Nested);
pub enum Deep { A { x: u8, «|y: u8» }, B(u8, «|u8»), «|C» }
mod private { pub enum Nested { A, «|B» } }
pub use private::*;
pub enum Yielded { A, «|B» }
pub enum Hidden { A, «|#[doc(hidden)] B» }
pub struct Opaque(());
impl Opaque { pub fn get(&self) -> «u8|u16» { 0 } }
pub struct NewlyReached { pub x: u8 }

pub enum Unreached { A, «|B» }
«impl From<Exported> for Unreached { fn from(_: Exported) -> Self { todo!() } }|»
«|pub struct NewButUnreached { pub x: u8 }»
«pub struct Moved(());|pub mod m { pub struct Moved(()); } pub use m::Moved;»
#[non_exhaustive] pub enum Open { A, «|B» }
«|pub struct Extracted(()); pub mod extracted { pub enum Grows { A, B } }»
"""
CLIENT = """
pub use wire::{Exported, Hidden, Open};
«pub use wire::Opaque as Dropped;|»
pub struct Client(«u8|std::cell::Cell<u8>»);
impl Client {
    pub fn reach(&self, _: &wire::Reached, _: wire::Moved) -> wire::Opaque { todo!() }
    «pub fn removed(&self) {}|»
    pub fn parameter(&self, _: «u32|u64») {}
    pub fn receiver(«&self|&mut self») {}
    pub fn bound(_: impl Clone «|+ Send») {}
    pub «|async» fn asynchronous() {}
    pub «const|» fn constant() {}

    pub fn renamed_parameter(«_a|_b»: u8) {}
    pub «|const» fn now_constant() {}
    «|pub fn added(&self) -> wire::NewlyReached { todo!() }»
}
impl Iterator for Client { type Item = wire::Yielded; fn next(&mut self) -> Option<Self::Item> { None } }
«#[derive(Clone)]|» pub struct Derived(());
«impl From<Derived> for Exported { fn from(_: Derived) -> Self { todo!() } }|»
«|#[non_exhaustive]» pub enum Opened { A }
pub struct Private { pub x: u8, «|y: u8» }
pub enum Variant { «|#[non_exhaustive]» A { x: u8 } }
pub trait Hook { fn a(&self); «|fn required(&self); fn provided(&self) {}» }
«|pub enum NewEnum { A } pub struct NewStruct { pub x: u8 }»

«|#[derive(Clone)]» pub struct Grown { pub x: u8, «|pub y: u8,» z: u8 }
«|#[non_exhaustive] pub enum NewOpen { A } pub struct NewOpaque { pub x: u8, y: u8 }»
«|pub use wire::Moved;»
«pub struct Extracted(()); pub mod extracted { pub enum Grows { A } }|pub use wire::{Extracted, extracted};»
impl From<Extracted> for Grown { fn from(_: Extracted) -> Self { todo!() } }
"""
ADDED = "added to an exhaustive type, or required by a trait"
NEW = "a new public type must be #[non_exhaustive]"
EXPECTED = {
    ADDED: [
        "wire::Exported::B",
        "wire::Reached.added",
        "wire::Deep::A.y",
        "wire::Deep::B.1",
        "wire::Deep::C",
        "wire::Nested::B",
        "wire::Yielded::B",
        "client::Hook::required",
        "client::extracted::Grows::B",
        "wire::Hidden::(hidden variant)",
    ],
    NEW: ["client::NewEnum", "client::NewStruct", "wire::NewlyReached"],
    "changed": [f"client::Client::{name}" for name in ("parameter", "receiver", "bound", "asynchronous")]
    + ["wire::Opaque::get"],
    "removed": [
        "client::Dropped",
        "client::Client::removed",
        "const client::Client::constant",
        "exhaustiveness of client::Opened",
        "exhaustiveness of client::Private",
        "exhaustiveness of client::Variant::A",
        "impl core::clone::Clone for client::Derived",
        "impl core::convert::From<client::Derived> for wire::Exported",
        "impl core::marker::Sync for client::Client",
        "impl core::panic::unwind_safe::RefUnwindSafe for client::Client",
    ],
}


def workspace(root, side):
    for name, source, dependency in [("wire", WIRE, ""), ("client", CLIENT, 'wire.path = "../wire"')]:
        (root / name / "src").mkdir(parents=True)
        text = re.sub(r"«(.*?)\|(.*?)»", rf"\{side}", source)
        (root / name / "src/lib.rs").write_text(f"#![allow(warnings)]\n{text}")
        manifest = f'[package]\nname = "{name}"\nedition = "2024"\n[dependencies]\n{dependency}'
        (root / name / "Cargo.toml").write_text(manifest)
    (root / "Cargo.toml").write_text('[workspace]\nresolver = "3"\nmembers = ["client", "wire"]')
    subprocess.run(["cargo", "generate-lockfile", "--quiet", "--offline"], cwd=root, check=True)
    return root


class Compare(unittest.TestCase):
    maxDiff = None

    def test_reports_every_planted_break_and_no_compatible_change(self):
        with tempfile.TemporaryDirectory() as path, mock.patch.dict(os.environ, CARGO_TARGET_DIR=f"{path}/target"):
            found, _ = compare("client", workspace(Path(path, "old"), 1), workspace(Path(path, "new"), 2))
        expected = [f"{name}: {problem}" for problem, names in EXPECTED.items() for name in names]
        self.assertEqual(sorted(line.splitlines()[0] for line in found), sorted(expected))


if __name__ == "__main__":
    unittest.main()
