-- The environment of a library's body. As in Redis, the body can only register functions, so it is deterministic.
local sandbox = ...
local redis, are_flags = sandbox.redis, sandbox.are_flags

-- While a body runs for the first time, the list of its functions. While it runs again, the name of the wanted function.
local registered, wanted, found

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
  if registered then
    registered[#registered + 1] = entry_of(...)
  elseif not wanted then
    refuse("server.register_function can only be called on FUNCTION LOAD command")
  elseif not found then
    -- The first run has checked the arguments, so their usual forms need no entry.
    local name, callback = ...
    if not callback then
      name, callback = name.function_name, name.callback
    end
    if type(name) ~= "string" or not callback then
      local entry = entry_of(...)
      name, callback = entry.function_name, entry.callback
    end
    found = name == wanted and callback
  end
end

local only_these = {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
}
local api = { register_function = register_function }
for name in ("log LOG_DEBUG LOG_VERBOSE LOG_NOTICE LOG_WARNING REDIS_VERSION REDIS_VERSION_NUM"):gmatch("%S+") do
  api[name] = redis[name]
end
api = sandbox.frozen(setmetatable(api, only_these))
local body_globals = setmetatable({ redis = api, server = api }, only_these)

-- The functions of a library inherit the body's table of globals, but see those of scripts through it.
local environment_meta = { __newindex = sandbox.refuse_write, __metatable = false }

-- Returns an instance, and the body that fills it.
local function begin_body(body)
  local instance = { environment = setmetatable({}, environment_meta) }
  environment_meta.__index = body_globals
  return instance, setfenv(body, instance.environment)
end

local function explain(problem)
  return type(problem) == "table" and problem.err or "ERR " .. tostring(problem)
end

-- Runs a body for the first time. Returns the library and the body's result, or nil and an error.
local function open(body)
  local library = { registered = {}, callbacks = {} }
  registered = library.registered
  library.instance, body = begin_body(body)
  local succeeded, result = xpcall(body, explain)
  registered = nil
  for _, entry in ipairs(library.registered) do
    library.callbacks[entry.function_name] = entry.callback
  end
  return succeeded and library or nil, result
end

-- Returns an instance of a library that no call has changed, and one of its functions.
local function prepare(library, name)
  local instance, callback = library.instance, library.callbacks[name]
  if instance.has_own_globals or not library.is_constant then
    local body
    instance, body = begin_body(library.body)
    registered, wanted, found = nil, name, nil
    body()
    callback = found
  end
  -- An aborted body may have left any of these behind.
  environment_meta.__index, registered, wanted, found = sandbox.globals, nil, nil, nil
  return instance, callback or refuse("Function not found")
end

return open, prepare
