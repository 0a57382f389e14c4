-- A short array of numbers and short strings, the usual table that a script returns, is not flattened.

local LIST = 6 -- as in values.py
local LONG, raw_metatable = core.LONG, debug.getmetatable

-- Returns the length of such an array, and nothing for any other table.
local function plain_length(table)
  if raw_metatable(table) or table.ok or table.err or table.double or table.big_number or table.verbatim_string
    or table.map or table.set then
    return
  end
  for at = 1, RETURNED_MAX do
    local item = table[at]
    if item == nil then return at - 1 end
    local kind = type(item)
    if kind ~= "number" and (kind ~= "string" or #item > LONG) then return end
  end
end

function counted()
  arm(body_bytes)
  local value = body()
  local kind = type(value)
  if kind == "string" or kind == "number" or value == nil then
    sethook()
    return value
  end
  if kind == "table" then
    local length = plain_length(value)
    if length then
      sethook()
      return value, LIST, length
    end
    if rawget(value, "ok") == "OK" and not rawget(value, "err") then
      sethook()
      return nil, OK
    end
  end
  row, size, bytes = {}, 0, 0
  flatten(value, 1)
  if bytes > core.REPLY_BYTES then core.halt("memory") end -- one string may be in the reply many times
  sethook()
  return nil, ROW
end

local finish_other = finish

function finish(ok, value, kind, length)
  if core.has_sent then -- see redis.lua
    core.has_sent = false
    core.host.drop_taken()
  end
  if kind and kind ~= LIST or not ok then return finish_other(ok, value, kind) end
  body, G.KEYS, G.ARGV = nil, nil, nil
  if kind then return LIST, length, unpack(value, 1, length) end
  return value
end
