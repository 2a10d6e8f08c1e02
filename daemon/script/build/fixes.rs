//! Repairs Lua 5.1.5, which its authors no longer maintain. Redis and Valkey repair the same faults in their copies.
//!
//! Their other advisories need no change here:
//!
//! | Advisory | Why it does not apply |
//! |---|---|
//! | CVE-2014-5461, the stack of a vararg function | `lua-src` has the fix |
//! | CVE-2015-4335, bytecode | Only source text is loaded |
//! | CVE-2015-8080, CVE-2018-11218, CVE-2018-11219, CVE-2020-14147, CVE-2022-24834, CVE-2024-31449 | `struct`, `cmsgpack`, `cjson` and `bit` are written in safe Rust |
//! | CVE-2021-32626, replies that overflow Lua's stack | mlua checks the stack before each push |
//! | CVE-2022-24735, CVE-2022-24736, CVE-2025-46818, code left for another user | `prelude.lua` makes all that scripts share read-only, and omits `getfenv` and `setfenv` |
//! | CVE-2024-46981, finalizers | Scripts lack `newproxy`, so they cannot create one |
//! | CVE-2025-67733, line breaks in errors | The encoder of replies replaces them |
//! | CVE-2021-32672, CVE-2026-23631, CVE-2026-125939, CVE-2026-125941, CVE-2026-125943, CVE-2026-125947 | There is no debugger and no FUNCTION RESTORE, and nothing else uses a state while its script runs |

use crate::edit::Edit;

pub(crate) const EDITS: &[Edit] = &[
    // CVE-2025-46817: the length of a range and the offset of an index overflow, and the compiler assumes that they do not.
    Edit {
        file: "lbaselib.c",
        old: "  n = e - i + 1;",
        new: r#"  if ((long long)e - i >= INT_MAX) return luaL_error(L, "too many results to unpack");
$0"#,
    },
    Edit { file: "ltable.c", old: "cast(unsigned int, key-1)", new: "cast(unsigned int, key) - 1u" },
    // CVE-2025-46819: the lexer counts the `=` of a long bracket in an int, and later doubles that count.
    Edit {
        file: "llex.c",
        old: "    count++;",
        new: r#"    if (++count > MAX_INT / 4) luaX_lexerror(ls, "invalid long string delimiter", 0);"#,
    },
    // CVE-2025-49844: the collector can free a chunk's name while the parser uses it. A slot of the stack keeps it alive.
    // The token is cleared because an error in the first one would read it.
    Edit {
        file: "lparser.c",
        old: "  luaX_setinput(L, &lexstate, z, luaS_new(L, name));",
        new: "  setsvalue2s(L, L->top, luaS_new(L, name));
  incr_top(L);
  lexstate.t.token = 0;
  luaX_setinput(L, &lexstate, z, rawtsvalue(L->top - 1));",
    },
    Edit { file: "lparser.c", old: "  return funcstate.f;", new: "  L->top--;\n$0" },
    // Each quantifier or capture of a pattern recurses, so a long pattern overflows the C stack. Redis allows 200 levels and
    // Valkey any number. 1,000 take a small part of the stack.
    Edit { file: "lstrlib.c", old: "} MatchState;", new: "  int depth;\n$0" },
    Edit {
        file: "lstrlib.c",
        old: "static const char *match (MatchState *ms, const char *s, const char *p) {",
        new: r#"static const char *match_items (MatchState *ms, const char *s, const char *p);

$0
  if (++ms->depth > 1000) luaL_error(ms->L, "pattern too complex");
  s = match_items(ms, s, p);
  ms->depth--;
  return s;
}

static const char *match_items (MatchState *ms, const char *s, const char *p) {"#,
    },
    Edit { file: "lstrlib.c", old: "ms.src_end = s+l1;", new: "$0 ms.depth = 0;" },
    Edit { file: "lstrlib.c", old: "ms.src_end = s+ls;", new: "$0 ms.depth = 0;" },
    Edit { file: "lstrlib.c", old: "ms.src_end = src+srcl;", new: "$0 ms.depth = 0;" },
    // As in Redis, a repetition that matches nothing takes no level.
    Edit {
        file: "lstrlib.c",
        old: "      switch (*ep) {",
        new: "      if (!m && (*ep == '*' || *ep == '-')) { p = ep + 1; goto init; }\n$0",
    },
    // The hash of a string covers at most 32 of its bytes, so similar strings share one chain, and creating them takes
    // quadratic time. A long string is now hashed by words, since every concatenation pays for that. Shorter strings keep
    // their hashes, and so their order in `pairs` and `cjson.encode`, which is that of Redis.
    Edit {
        file: "lstring.c",
        old: "  size_t step = (l>>5)+1;",
        new: "  const size_t step = 1;
  unsigned long long state = l, word;
  size_t rest = l;
  for (; rest >= 32; rest -= sizeof word) {
    memcpy(&word, str + rest - sizeof word, sizeof word);
    state = (state ^ word) * 0x9e3779b97f4a7c15ull;
    state ^= state >> 32;
  }
  h = cast(unsigned int, state);",
    },
    Edit { file: "lstring.c", old: "for (l1=l; ", new: "for (l1=rest; " },
    // `tostring` shows an object's address, which helps to exploit any other fault. Scripts use that text to tell objects
    // apart, so each object gets a serial number instead. The upvalue is a table with weak keys, and counts at index 0.
    Edit {
        file: "lbaselib.c",
        old: r#"      lua_pushfstring(L, "%s: %p", luaL_typename(L, 1), lua_topointer(L, 1));"#,
        new: r#"      lua_pushvalue(L, 1);
      lua_rawget(L, lua_upvalueindex(1));
      if (lua_isnil(L, -1) && lua_topointer(L, 1) != NULL) {
        lua_rawgeti(L, lua_upvalueindex(1), 0);
        lua_pushnumber(L, lua_tonumber(L, -1) + 1);
        lua_pushvalue(L, -1);
        lua_rawseti(L, lua_upvalueindex(1), 0);
        lua_pushvalue(L, 1);
        lua_pushvalue(L, -2);
        lua_rawset(L, lua_upvalueindex(1));
      }
      lua_pushfstring(L, "%s: %p", luaL_typename(L, 1), (void *)(size_t)lua_tonumber(L, -1));"#,
    },
    Edit {
        file: "lbaselib.c",
        old: "  /* `newproxy' needs a weaktable as upvalue */",
        new: r#"  lua_newtable(L);
  lua_newtable(L);
  lua_pushliteral(L, "k");
  lua_setfield(L, -2, "__mode");
  lua_setmetatable(L, -2);
  lua_pushcclosure(L, luaB_tostring, 1);
  lua_setglobal(L, "tostring");
$0"#,
    },
];
