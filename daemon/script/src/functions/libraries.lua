-- The environment of a library's body. As in Redis, the body can only register functions, so it is deterministic.
local sandbox = ...
local redis, are_flags = sandbox.redis, sandbox.are_flags

-- While a body runs, the list of its functions.
local registered

local function refuse(problem)
  error({ err = "ERR " .. problem }, 0)
end

local function is_text(value)
  return type(value) == "string" or type(value) == "number"
end

local function named_arguments(arguments)
  if type(arguments) ~= "table" then
    refuse("calling server.register_function with a single argument is only applicable to Lua table "
      .. "(representing named arguments).")
  end
  local entry = {}
  for key, value in next, arguments do
    if not is_text(key) then
      refuse("named argument key given to server.register_function is not a string")
    end
    key = tostring(key):lower()
    if key == "function_name" or key == "description" then
      if not is_text(value) then
        refuse(key .. " argument given to server.register_function must be a string")
      end
      value = tostring(value)
    elseif key == "callback" then
      if type(value) ~= "function" then
        refuse("callback argument given to server.register_function must be a function")
      end
    elseif key ~= "flags" then
      refuse("unknown argument given to server.register_function")
    elseif type(value) ~= "table" then
      refuse("flags argument to server.register_function must be a table representing function flags")
    elseif are_flags(value) then
      -- The body may go on to change its table.
      value = { unpack(value) }
    else
      refuse("unknown flag given")
    end
    entry[key] = value
  end
  if not entry.function_name then
    refuse("server.register_function must get a function name argument")
  elseif not entry.callback then
    refuse("server.register_function must get a callback argument")
  end
  return entry
end

local function entry_of(...)
  local count, name, callback = select("#", ...), ...
  if count == 1 then
    return named_arguments(name)
  elseif count ~= 2 then
    refuse("wrong number of arguments to server.register_function")
  elseif not is_text(name) then
    refuse("first argument to server.register_function must be a string")
  elseif type(callback) ~= "function" then
    refuse("second argument to server.register_function must be a function")
  end
  return { function_name = tostring(name), callback = callback }
end

local function register_function(...)
  if not registered then
    refuse("server.register_function can only be called on FUNCTION LOAD command")
  end
  registered[#registered + 1] = entry_of(...)
end

local function refuse_name(_, name)
  error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end

local api = { register_function = register_function }
for name in ("log LOG_DEBUG LOG_VERBOSE LOG_NOTICE LOG_WARNING REDIS_VERSION REDIS_VERSION_NUM"):gmatch("%S+") do
  api[name] = redis[name]
end
sandbox.frozen(api, refuse_name)
local body_globals = setmetatable({ redis = api, server = api }, { __index = refuse_name })

-- The table of globals of all libraries, which stays empty. Functions inherit it from their body, but see the globals of
-- scripts through it.
local environment_meta = { __index = sandbox.globals, __metatable = false }
local environment = setmetatable({}, environment_meta)
seal(environment)

local function explain(problem)
  return type(problem) == "table" and problem.err or "ERR " .. tostring(problem)
end

-- Runs a body, and seals what it has created. Returns the library, or nil and an error.
local function open(body)
  local library = { registered = {}, callbacks = {} }
  local start = {}
  setfenv(body, environment)
  -- Nothing outside the xpcall can fail before these two are restored.
  registered = library.registered
  environment_meta.__index = body_globals
  local succeeded, problem = xpcall(body, explain)
  registered = nil
  environment_meta.__index = sandbox.globals
  if not succeeded then
    return nil, problem
  end
  seal_newer(start)
  for _, entry in ipairs(library.registered) do
    library.callbacks[entry.function_name] = entry.callback
  end
  return library
end

return open, environment
