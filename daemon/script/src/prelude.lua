-- The environment of scripts. Scripts of all users share this state, so nothing that they can reach may be changeable.
local native = ...
local call, rawset, setfenv, xpcall = native.call, rawset, setfenv, xpcall

-- What scripts have in Redis but not here.
local MISSING_GLOBALS = { coroutine = true, getfenv = true, load = true, loadstring = true, newproxy = true, setfenv = true }
local MISSING_FUNCTIONS = {
  acl_check_cmd = true, breakpoint = true, debug = true, decode_array_with_array_mt = true, dump = true,
}

-- The last of those that the script has looked up. It may test for a function, but an error for lack of one aborts it.
local missing_name

local function note_lookup(_, name)
  missing_name = MISSING_FUNCTIONS[name] and name or missing_name
end

-- Makes a table read-only. The optional function gets the lookups of keys that the table lacks.
local function frozen(library, look_up)
  seal(setmetatable(library, { __index = look_up or note_lookup, __metatable = false }))
  return library
end

frozen(getmetatable(""))
rawset(string, "dump", nil)

-- Seeding takes longer than a short script, so it waits until a script looks up one of the generator's functions.
local generator, pending_seed = { random = math.random, randomseed = math.randomseed }, nil
rawset(math, "random", nil)
rawset(math, "randomseed", nil)

local function look_up_generator(_, name)
  if generator[name] and pending_seed then
    generator.randomseed(pending_seed)
    pending_seed = nil
  end
  return generator[name]
end

-- Level 3 is the script's line, because the tail call below counts as a level.
local function raise_problem(problem, ...)
  if problem then
    error(problem, 3)
  end
  return ...
end

-- A library of native functions. Each returns a message or nil before its results.
local function library_of(functions)
  local library = {}
  for name, run in pairs(functions) do
    library[name] = function(...)
      return raise_problem(run(...))
    end
  end
  return frozen(library)
end

-- The functions of cjson, with an instance's settings, or with nil for those of the global library.
local function json_library(settings)
  local library = { null = native.null, _NAME = "cjson", _VERSION = "2.1.0" }
  for name, run in pairs(native.cjson) do
    library[name] = function(...)
      return raise_problem(run(settings, ...))
    end
  end
  function library.new()
    return json_library(native.new_json_settings())
  end
  return setmetatable(library, { __index = note_lookup })
end

local redis = {
  REDIS_VERSION = "7.2.4", REDIS_VERSION_NUM = 0x070204,
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_REPLICA = 2, REPL_SLAVE = 2, REPL_ALL = 3,
}

-- Whether the script is stopping because it needs more data or has exceeded a limit. It must not catch that error, since it
-- might retry forever, or commit half of its work.
local is_interrupted = false

local function raise(reply)
  is_interrupted = not reply
  error(reply)
end

function redis.pcall(...)
  local reply, is_error = call(...)
  if is_error and not reply then
    raise()
  end
  return reply
end

function redis.call(...)
  local reply, is_error = call(...)
  if is_error then
    raise(reply)
  end
  return reply
end

function redis.error_reply(text)
  if type(text) ~= "string" then
    return { err = "ERR wrong number or type of arguments" }
  end
  text = text:gsub("^%-", "")
  return { err = text:find(" ") and text or "ERR " .. text }
end

function redis.status_reply(text)
  return type(text) == "string" and { ok = text } or redis.error_reply()
end

function redis.sha1hex(...)
  if select("#", ...) ~= 1 then
    error({ err = "ERR wrong number of arguments" })
  end
  local kind = type((...))
  return native.hash((kind == "string" or kind == "number") and tostring((...)) or "")
end

function redis.setresp(version)
  if version ~= 2 and version ~= 3 then
    error({ err = "ERR RESP version must be 2 or 3." })
  end
  native.set_protocol(version == 3)
end

function redis.replicate_commands()
  return true
end

-- Every write is replicated.
function redis.set_repl() end

-- Users' data stays out of the daemon's log.
function redis.log() end

local function note_error(problem)
  is_interrupted = is_interrupted or native.aborts(problem, missing_name)
end

local function unless_interrupted(succeeded, ...)
  if not succeeded then
    note_error((...))
  end
  if is_interrupted then
    raise()
  end
  return succeeded, ...
end

local function unwrap_error(succeeded, problem, ...)
  if not succeeded and type(problem) == "table" and type(rawget(problem, "err")) == "string" then
    return false, problem.err
  end
  return succeeded, problem, ...
end

local globals = {
  _VERSION = _VERSION, assert = assert, error = error, getmetatable = getmetatable, ipairs = ipairs, next = next,
  pairs = pairs, rawequal = rawequal, rawget = rawget, rawset = rawset, select = select, setmetatable = setmetatable,
  gcinfo = gcinfo, tonumber = tonumber, tostring = tostring, type = type, unpack = unpack,
  math = frozen(math, look_up_generator), redis = frozen(redis), string = frozen(string), table = frozen(table),
  bit = library_of(native.bit), cjson = frozen(json_library()),
  cmsgpack = library_of(native.cmsgpack), struct = library_of(native.struct), os = frozen({ clock = native.clock }),
}
globals.server = globals.redis

function globals.pcall(...)
  return unwrap_error(unless_interrupted(pcall(...)))
end

function globals.xpcall(run, handler)
  -- The handler could replace the error.
  return unless_interrupted(xpcall(run, function(problem)
    note_error(problem)
    return is_interrupted or handler(problem)
  end))
end

-- The other options would outlast the script.
function globals.collectgarbage(option)
  return collectgarbage(option == "count" and "count" or "collect")
end

local open_library, function_environment = native.libraries({
  are_flags = native.are_flags, frozen = frozen, globals = globals, redis = redis,
})

local function refuse_write()
  error("Attempt to modify a readonly table", 2)
end

local environment_meta = { __index = globals, __newindex = refuse_write, __metatable = false }

-- A script can add to its table of globals only through _G. The table is therefore reused until a script has looked up _G.
local script_environment, is_environment_spent = nil, true
local is_function = false

setmetatable(globals, {
  __index = function(_, name)
    if name ~= "_G" then
      missing_name = MISSING_GLOBALS[name] and name or missing_name
      error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    elseif is_function then
      return function_environment
    end
    is_environment_spent = true
    return rawset(script_environment, "_G", script_environment)
  end,
})

-- Returns the text of an error, with the script's line as Redis gives it.
local function describe(problem)
  note_error(problem)
  if is_interrupted then
    return
  end
  local text = type(problem) == "table" and rawget(problem, "err")
  if type(text) ~= "string" then
    text = "ERR " .. (type(problem) == "table" and "unknown error" or tostring(problem))
  end
  for level = 2, 32 do
    local _, position = pcall(error, "", level)
    local line = position:match("^user_%l+:(%d+):")
    if line then
      return { text, line }
    end
  end
  return { text, "?" }
end

-- Forgets what the previous script or function has done.
local function begin(runs_function, seed)
  is_function = runs_function
  is_interrupted = false
  missing_name = nil
  pending_seed = seed
end

-- Runs a compiled script. Returns true and its result, or false and its error.
local function run_script(script, keys, arguments, seed)
  if is_environment_spent then
    script_environment = setmetatable({}, environment_meta)
    is_environment_spent = false
  end
  rawset(script_environment, "KEYS", keys or {})
  rawset(script_environment, "ARGV", arguments or {})
  begin(false, seed)
  local succeeded, result = xpcall(setfenv(script, script_environment), describe)
  -- The arguments may be large, and would keep the collector from making room.
  rawset(script_environment, "KEYS", nil)
  rawset(script_environment, "ARGV", nil)
  return succeeded, result
end

-- The arguments of call_function, since xpcall passes none.
local called_library, called_name, called_keys, called_arguments

local function call_function()
  local callback = called_library.callbacks[called_name] or error({ err = "ERR Function not found" })
  return callback(called_keys, called_arguments)
end

-- Runs a function of an opened library, with the same results as a script.
local function run_function(library, name, keys, arguments, seed)
  called_library, called_name, called_keys, called_arguments = library, name, keys or {}, arguments or {}
  begin(true, seed)
  local succeeded, result = xpcall(call_function, describe)
  called_keys, called_arguments = nil, nil
  return succeeded, result
end

return run_script, run_function, open_library
