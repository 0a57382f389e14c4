local COMPILER_FACTOR = 16 -- as in commands/scripts/runtime.py

function compile(code, name)
  core.export(COMPILER_FACTOR * #code)
  spend(5000 + #code * 100)
  core.reserve(#code + #name, #code * 32)
  return core.compile(code, name, true)
end

-- ------------------------------------------------------------ coroutines
local is_rearmed, resumed_unchecked = false, resumed

local function forget_rearming() is_rearmed = false end

function core.rearm_coroutines()
  if not threads then return end
  for at = 1, #threads do core.arm_coroutine(threads[at]) end
  is_rearmed = true
  core.undo_later(forget_rearming)
end

function resumed(thread, ok, ...)
  if is_rearmed then core.shorten_interval(0) end
  if ok then return true, ... end
  return resumed_unchecked(thread, ok, ...)
end

-- ------------------------------------------------------------ arguments that C converts to integers
local ipairs, integer_arguments, to_int = ipairs, core.integer_arguments, core.to_int
local PLAIN_SELECTORS = { ["#"] = true }
for at = -8, 32 do PLAIN_SELECTORS[at] = true end

function G.select(...)
  if PLAIN_SELECTORS[...] then return select(...) end
  return select(integer_arguments(1, 1, ...))
end

function G.unpack(...)
  local list, first, last = ...
  if type(list) ~= "table" then return unpack(...) end
  if not (first or last) then
    if #list > 16 and #list < 8000 then spend(#list) end
    return unpack(...)
  end
  local from, to = first == nil and 1 or to_int(first), last == nil and #list or to_int(last)
  if not (from and to) then return unpack(...) end
  if to - from >= 8000 then fail("too many results to unpack") end -- Lua's own count could overflow
  if to - from > 16 then spend(to - from) end
  return unpack(list, from, to)
end

local next_item_in_c = ipairs({})

local function next_item(...) return next_item_in_c(integer_arguments(2, 2, ...)) end

core.environment["(ipairs)"], core.environment["(ipairs in C)"] = next_item, next_item_in_c
core.environment["(library)"][next_item] = true

function G.ipairs(...)
  local _, list = ipairs(...)
  return next_item, list, 0
end

-- ------------------------------------------------------------ objects as keys
-- When a table is resized depends on where its keys are placed, and so do `#t` and the size of the heap. A script's table
-- therefore stores a number in place of each object key: the serial, moved into a range that scripts have no use for.
local OFFSET, SCALE = 6180339887498949, 2 ^ -900
local METATABLES_MAX = 100 -- as far as Lua follows __index and __newindex
local environment = core.environment

local function stored_key(key)
  local serial = serials[key]
  return serial and (serial - OFFSET) * SCALE or key
end

local function object_of(key) return type(key) == "number" and objects[key / SCALE + OFFSET] end

-- The guard of `table[key]` (bytecode.py) returns true if it has done the instruction's work.
local function get(table, key)
  if not serials[key] then return end
  key = stored_key(key)
  for _ = 1, METATABLES_MAX do
    if type(table) ~= "table" then return end
    local value, meta = rawget(table, key), raw_metatable(table)
    if value ~= nil then return true, value end
    table = meta and rawget(meta, "__index")
  end
end

local function unguard_reads() environment["(get)"] = false end
unguard_reads()

local function key_to_store(table, key)
  if not KEY_GUARDS[type(key)] then return key end
  if not environment["(get)"] then
    environment["(get)"] = get
    core.undo_later(unguard_reads)
  end
  note_object_key(table, key)
  return stored_key(key)
end

-- Lua cannot be left to call __newindex, because it first reserves a slot for the key. This guard returns the call that
-- stores the value, so that its caller is the script, as `error(message, 2)` expects.
local function set(table, key, value)
  if type(table) ~= "table" then return end
  local stored = key_to_store(table, key)
  for _ = 1, METATABLES_MAX do
    local meta = raw_metatable(table)
    local target = meta and rawget(meta, "__newindex")
    if target == nil or rawget(table, stored) ~= nil then
      if value == nil then core.note_removal(table) end
      return rawset, table, stored, value
    elseif type(target) == "function" then
      return target, table, key, value
    elseif type(target) ~= "table" then
      fail("attempt to index a " .. type(target) .. " value")
    end
    table = target
  end
  fail("loop in settable")
end

for kind in next, KEY_GUARDS do KEY_GUARDS[kind] = set end
core.stored_key, core.key_to_store = stored_key, key_to_store

function G.rawget(...)
  local table, key = ...
  if select("#", ...) < 2 then return rawget(...) end
  return rawget(real[table] or table, stored_key(key))
end

function G.rawset(...)
  local table, key, value = ...
  if select("#", ...) < 3 then return rawset(...) end
  if real[table] then core.refuse_write() end
  if value == nil then core.note_removal(table) end
  return rawset(table, key_to_store(table, key), value)
end

local sorted_stored_keys, next_stored, sort_in_c = sorted_keys, sorted_next, sort
local FEW_KEYS = 16

-- The script chooses the keys, so sorting them needs the charges and the precautions of table.sort.
function sort(keys) (#keys > FEW_KEYS and G.table.sort or sort_in_c)(keys) end

-- Objects come last.
function sorted_keys(table, current)
  if object_of(current) then next(table, current) end -- fails unless it has been a key
  local order, keys, last = sorted_stored_keys(table, current), {}, {}
  for _, key in ipairs(order.keys) do
    local list = object_of(key) and last or keys
    list[#list + 1] = key
  end
  for at = 1, #last do keys[#keys + 1] = last[at] end
  for at = 1, #keys do order.places[keys[at]] = at end
  order.keys = keys
  return order
end

function sorted_next(table, key)
  if KEY_GUARDS[type(key)] then serial_of(key) end
  local found, value = next_stored(table, stored_key(key))
  if found == nil then return nil end
  return object_of(found) or found, value
end
