//! A change to one of Lua's source files.

use std::collections::BTreeMap;

/// Replaces a text that must occur exactly once in a file.
pub(crate) struct Edit {
    pub(crate) file: &'static str,
    pub(crate) old: &'static str,
    /// `$0` stands for the old text.
    pub(crate) new: &'static str,
}

impl Edit {
    /// Fails if the sources differ from those that the edit was written for.
    pub(crate) fn apply(&self, files: &mut BTreeMap<String, String>) -> Result<(), String> {
        let Self { file, old, new } = self;
        let text = files.get_mut(*file).ok_or_else(|| format!("Lua has no file {file}; update its edits"))?;
        let count = text.matches(old).count();
        if count != 1 {
            return Err(format!(
                "Lua's {file} contains `{old}` {count} times instead of once; update that edit"
            ));
        }
        *text = text.replace(old, &new.replace("$0", old));
        Ok(())
    }
}
