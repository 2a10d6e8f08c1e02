-- The environment of scripts. Scripts of all users share this state, so nothing that they can reach may be changeable.
local native = ...

-- A userdata, since rawset and the table library write to a table whatever its metatable says.
local function refuse_write()
  error("Attempt to modify a readonly table", 2)
end

local function frozen(library)
  local proxy = newproxy(true)
  local meta = getmetatable(proxy)
  meta.__index, meta.__newindex, meta.__metatable = library, refuse_write, false
  return proxy
end

getmetatable("").__metatable = false
rawset(string, "dump", nil)

local ESCAPES = {
  ['"'] = '\\"', ["\\"] = "\\\\", ["/"] = "\\/", ["\b"] = "\\b", ["\f"] = "\\f", ["\n"] = "\\n", ["\r"] = "\\r", ["\t"] = "\\t",
}
local JSON_DEPTH_MAX = 128

local function escape(byte)
  return ESCAPES[byte] or ("\\u%04x"):format(byte:byte())
end

-- The length of a table whose keys are all positive integers, or else 0. `level` is that of the script, for errors.
local function array_length(value, level)
  local length, count = 0, 0
  for key in pairs(value) do
    if type(key) ~= "number" or key < 1 or key % 1 ~= 0 then
      return 0
    end
    length, count = math.max(length, key), count + 1
  end
  if length > 10 and length > 2 * count then
    error("Cannot serialise table: excessively sparse array", level + 1)
  end
  return length
end

local function encode(value, depth)
  local kind, level = type(value), depth + 3
  if kind == "string" then
    return '"' .. value:gsub('[%z%c"\\/]', escape) .. '"'
  elseif kind == "number" and value - value ~= 0 then
    error("Cannot serialise number: must not be NaN or Inf", level)
  elseif kind == "number" or kind == "boolean" then
    return tostring(value)
  elseif value == nil or value == native.null then
    return "null"
  elseif kind ~= "table" then
    error("Cannot serialise " .. kind .. ": type not supported", level)
  elseif depth >= JSON_DEPTH_MAX then
    error("Cannot serialise, excessive nesting (" .. depth + 1 .. ")", level)
  end
  local parts, length = {}, array_length(value, level)
  if length > 0 then
    for index = 1, length do
      parts[index] = encode(rawget(value, index), depth + 1)
    end
    return "[" .. table.concat(parts, ",") .. "]"
  end
  for key, item in pairs(value) do
    if type(key) ~= "string" and type(key) ~= "number" then
      error("Cannot serialise " .. type(key) .. ": table key must be a number or string", level)
    end
    parts[#parts + 1] = encode(tostring(key), depth) .. ":" .. encode(item, depth + 1)
  end
  return "{" .. table.concat(parts, ",") .. "}"
end

local cjson = { null = native.null }

function cjson.encode(value)
  return encode(value, 0)
end

function cjson.decode(text)
  local value, problem = native.decode_json(text)
  if problem then
    error(problem, 2)
  end
  return value
end

local redis = {
  pcall = native.call,
  REDIS_VERSION = "7.2.4", REDIS_VERSION_NUM = 0x070204,
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_REPLICA = 2, REPL_SLAVE = 2, REPL_ALL = 3,
}

function redis.call(...)
  local reply = native.call(...)
  if type(reply) == "table" and reply.err then
    error(reply)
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

local function unwrap_error(succeeded, problem, ...)
  if not succeeded and type(problem) == "table" and type(rawget(problem, "err")) == "string" then
    return false, problem.err
  end
  return succeeded, problem, ...
end

local globals = {
  _VERSION = _VERSION, assert = assert, error = error, getmetatable = getmetatable, ipairs = ipairs, next = next,
  pairs = pairs, rawequal = rawequal, rawget = rawget, rawset = rawset, select = select, setmetatable = setmetatable,
  tonumber = tonumber, tostring = tostring, type = type, unpack = unpack, xpcall = xpcall,
  cjson = frozen(cjson), math = frozen(math), redis = frozen(redis), string = frozen(string), table = frozen(table),
}
globals.server = globals.redis

function globals.pcall(...)
  return unwrap_error(pcall(...))
end

-- The other options would outlast the script.
function globals.collectgarbage(option)
  return collectgarbage(option == "count" and "count" or "collect")
end

setmetatable(globals, {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
})

local environment = { __index = globals, __newindex = refuse_write, __metatable = false }

-- Returns the text of an error, with the script's line as Redis gives it.
local function describe(problem)
  local text = type(problem) == "table" and rawget(problem, "err")
  if type(text) ~= "string" then
    text = "ERR " .. (type(problem) == "table" and "unknown error" or tostring(problem))
  end
  for level = 2, 32 do
    local _, position = pcall(error, "", level)
    local line = position:match("^user_script:(%d+):")
    if line then
      return { text, line }
    end
  end
  return { text, "?" }
end

-- Runs a compiled script in a new table of globals.
return function(script, keys, arguments, seed)
  math.randomseed(seed)
  local own = { KEYS = keys, ARGV = arguments }
  own._G = own
  local succeeded, result = xpcall(setfenv(script, setmetatable(own, environment)), describe)
  setfenv(script, {})
  return succeeded, result
end
