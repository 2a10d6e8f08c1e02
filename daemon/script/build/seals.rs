//! Adds read-only objects to Lua. An attempt to change a *sealed* table, upvalue or iterator raises an error.
//!
//! Two global functions are added, which scripts cannot reach. `seal(table)` seals one table, and `seal_newer(table)` seals
//! every object that was created after that table. Nothing removes a seal.

use crate::edit::Edit;

pub(crate) const EDITS: &[Edit] = &[
    // The collector leaves this bit of an object's mark alone, and clears it in a new object.
    Edit {
        file: "lgc.h",
        old: "#define WHITEBITS",
        new: "#define SEALEDBIT 7
#define issealed(x) testbit((x)->marked, SEALEDBIT)
LUAI_FUNC void luaC_refusechange (lua_State *L, const Table *metatable);
$0",
    },
    Edit { file: "lgc.c", old: "#include \"ldebug.h\"", new: "#include \"lauxlib.h\"\n$0" },
    // The prelude gives each table that it seals a metatable, and a library's body has no way to do so. The first error is
    // that of Redis. The second one makes `interpreter.rs` abort the call, and names the line even if a C function raises it.
    Edit {
        file: "lgc.c",
        old: "void luaC_link (",
        new: r#"void luaC_refusechange (lua_State *L, const Table *metatable) {
  const char *problem = "attempt to change a library's top-level variable or table";
  if (metatable != NULL) luaG_runerror(L, "Attempt to modify a readonly table");
  else if (isLua(L->ci)) luaG_runerror(L, problem);
  else luaL_error(L, problem);
}

$0"#,
    },
    // These are all the ways in which a script can change an existing object. A constructor only fills its own new table,
    // and `lua_replace` stores the position of a `gmatch` iterator.
    Edit {
        file: "lvm.c",
        old: "      TValue *oldval = luaH_set(L, h, key);",
        new: "      if (issealed(h)) luaC_refusechange(L, h->metatable);\n$0",
    },
    Edit {
        file: "lvm.c",
        old: "        setobj(L, uv->v, ra);",
        new: "        if (issealed(uv)) Protect(luaC_refusechange(L, NULL));\n$0",
    },
    Edit {
        file: "lapi.c",
        old: "  setobj2t(L, luaH_set(L, hvalue(t), ",
        new: "  if (issealed(hvalue(t))) luaC_refusechange(L, hvalue(t)->metatable);\n$0",
    },
    Edit {
        file: "lapi.c",
        old: "  setobj2t(L, luaH_setnum(L, hvalue(o), ",
        new: "  if (issealed(hvalue(o))) luaC_refusechange(L, hvalue(o)->metatable);\n$0",
    },
    Edit {
        file: "lapi.c",
        old: "      hvalue(obj)->metatable = mt;",
        new: "      if (issealed(hvalue(obj))) luaC_refusechange(L, hvalue(obj)->metatable);\n$0",
    },
    Edit {
        file: "lapi.c",
        old: "    setobj(L, o, L->top - 1);",
        new: "    if (idx < LUA_GLOBALSINDEX && issealed(&curr_func(L)->c)) luaC_refusechange(L, NULL);\n$0",
    },
    // The collector's list begins with the newest object, and is never reordered. An upvalue joins it when its function
    // returns. The argument is on the stack, so it is still in the list.
    Edit {
        file: "lbaselib.c",
        old: "static const luaL_Reg base_funcs[] = {",
        new: r#"#include "lgc.h"
#include "lstate.h"

static int seal (lua_State *L) {
  luaL_checktype(L, 1, LUA_TTABLE);
  l_setbit(hvalue(L->base)->marked, SEALEDBIT);
  return 0;
}

static int seal_newer (lua_State *L) {
  GCObject *object;
  luaL_checktype(L, 1, LUA_TTABLE);
  for (object = G(L)->rootgc; object != gcvalue(L->base); object = object->gch.next)
    l_setbit(object->gch.marked, SEALEDBIT);
  return 0;
}

$0
  {"seal", seal},
  {"seal_newer", seal_newer},"#,
    },
];
