-- string, table and math, for scripts. What C functions do in one step is charged for by its size, and a pattern that
-- could keep them busy for ever is matched here, where steps are counted.

local core = ...
local fail = core.fail
local G, protect, check_writable, spend, grow = core.G, core.protect, core.check_writable, core.spend, core.grow

local type, select, error, tostring, tonumber = type, select, error, tostring, tonumber
local find, match, gmatch, gsub, rep, sub = string.find, string.match, string.gmatch, string.gsub, string.rep, string.sub
local byte, char, format, lower, upper, reverse =
  string.byte, string.char, string.format, string.lower, string.upper, string.reverse
local concat, insert, remove, sort, maxn = table.concat, table.insert, table.remove, table.sort, table.maxn
local floor, max, min = math.floor, math.max, math.min

local LONG = 4096 -- from this length on, going over a string is charged for
local CHEAP = 100000 -- comparisons of characters that C may make for one call

-- ------------------------------------------------------------ patterns, where C would take too long
local CLASSES = {}
for letter, name in pairs({ a = "%a", c = "%c", d = "%d", l = "%l", p = "%p", s = "%s", u = "%u", w = "%w", x = "%x", z = "%z" }) do
  local members, others = {}, {}
  for code = 0, 255 do
    local inside = find(char(code), name) ~= nil
    members[code], others[code] = inside, not inside
  end
  CLASSES[byte(letter)], CLASSES[byte(upper(letter))] = members, others
end
local ANY = {}
for code = 0, 255 do ANY[code] = true end

local PERCENT, OPEN, CLOSE, DOT, CARET, DASH, DOLLAR, LEFT, RIGHT = byte("%[].^-$()", 1, 9)
local STAR, PLUS, MINUS, QUESTION = byte("*+-?", 1, 4)
local ZERO, NINE, LETTER_B, LETTER_F = byte("09bf", 1, 4)

local function set_of(pattern, at)
  local members, inverted = {}, false
  if byte(pattern, at) == CARET then inverted, at = true, at + 1 end
  local first = true
  while true do
    local code = byte(pattern, at)
    if not code then fail("malformed pattern (missing ']')") end
    if code == CLOSE and not first then break end
    first = false
    if code == PERCENT then
      code = byte(pattern, at + 1)
      if not code then fail("malformed pattern (missing ']')") end
      local class = CLASSES[code]
      if class then
        for one = 0, 255 do members[one] = members[one] or class[one] end
      else
        members[code] = true
      end
      at = at + 2
    elseif byte(pattern, at + 1) == DASH and byte(pattern, at + 2) and byte(pattern, at + 2) ~= CLOSE then
      for one = code, byte(pattern, at + 2) do members[one] = true end
      at = at + 3
    else
      members[code], at = true, at + 1
    end
  end
  if inverted then
    for one = 0, 255 do members[one] = not members[one] end
  end
  return members, at + 1
end

-- A pattern as a row of items: { kind, set or number, quantifier }.
local function items_of(pattern, at)
  local items, size = {}, #pattern
  while at <= size do
    local code = byte(pattern, at)
    local following = byte(pattern, at + 1)
    local set
    if code == LEFT then
      if following == RIGHT then
        items[#items + 1], at = { "place" }, at + 2
      else
        items[#items + 1], at = { "open" }, at + 1
      end
    elseif code == RIGHT then
      items[#items + 1], at = { "close" }, at + 1
    elseif code == DOLLAR and at == size then
      items[#items + 1], at = { "end" }, at + 1
    elseif code == PERCENT and following == LETTER_B then
      if at + 3 > size then fail("unbalanced pattern") end
      items[#items + 1], at = { "balance", byte(pattern, at + 2), byte(pattern, at + 3) }, at + 4
    elseif code == PERCENT and following == LETTER_F then
      if byte(pattern, at + 2) ~= OPEN then fail("missing '[' after '%f' in pattern") end
      set, at = set_of(pattern, at + 3)
      items[#items + 1] = { "frontier", set }
    elseif code == PERCENT and following and following >= ZERO and following <= NINE then
      items[#items + 1], at = { "back", following - ZERO }, at + 2
    else
      if code == PERCENT then
        if not following then fail("malformed pattern (ends with '%')") end
        set, at = CLASSES[following] or { [following] = true }, at + 2
      elseif code == OPEN then
        set, at = set_of(pattern, at + 1)
      elseif code == DOT then
        set, at = ANY, at + 1
      else
        set, at = { [code] = true }, at + 1
      end
      local quantifier = byte(pattern, at)
      if quantifier == STAR or quantifier == PLUS or quantifier == MINUS or quantifier == QUESTION then
        at = at + 1
      else
        quantifier = nil
      end
      items[#items + 1] = { "one", set, quantifier }
    end
  end
  return items
end

local attempt

local function balanced(text, at, opening, closing)
  if byte(text, at) ~= opening then return end
  local depth = 1
  for place = at + 1, #text do
    local code = byte(text, place)
    if code == closing then
      depth = depth - 1
      if depth == 0 then return place + 1 end
    elseif code == opening then
      depth = depth + 1
    end
  end
end

local function captured(text, captures, number)
  local one = captures[number]
  if not one or not one[2] then fail("invalid capture index") end
  return one[2] == -1 and one[1] or sub(text, one[1], one[2])
end

local function repeated(text, at, items, number, captures)
  local set, quantifier = items[number][2], items[number][3]
  if quantifier == QUESTION then
    local code = byte(text, at)
    local done = code and set[code] and attempt(text, at + 1, items, number + 1, captures)
    return done or attempt(text, at, items, number + 1, captures)
  end
  if quantifier == MINUS then
    while true do
      local done = attempt(text, at, items, number + 1, captures)
      if done then return done end
      local code = byte(text, at)
      if not code or not set[code] then return end
      at = at + 1
    end
  end
  local last = at
  while true do
    local code = byte(text, last)
    if not code or not set[code] then break end
    last = last + 1
  end
  for place = last, at + (quantifier == PLUS and 1 or 0), -1 do
    local done = attempt(text, place, items, number + 1, captures)
    if done then return done end
  end
end

-- Where a match of the items from `number` on ends, if it begins at `at`.
function attempt(text, at, items, number, captures)
  while true do
    local item = items[number]
    if not item then return at end
    local kind = item[1]
    if kind == "one" then
      if item[3] then return repeated(text, at, items, number, captures) end
      local code = byte(text, at)
      if not code or not item[2][code] then return end
      at = at + 1
    elseif kind == "open" or kind == "place" then
      local count = #captures
      captures[count + 1] = { at, kind == "place" and -1 or nil }
      local done = attempt(text, at, items, number + 1, captures)
      if not done then captures[count + 1] = nil end
      return done
    elseif kind == "close" then
      local open = #captures
      while open > 0 and captures[open][2] do open = open - 1 end
      if open == 0 then fail("invalid pattern capture") end
      captures[open][2] = at - 1
      local done = attempt(text, at, items, number + 1, captures)
      if not done then captures[open][2] = nil end
      return done
    elseif kind == "end" then
      return at == #text + 1 and at or nil
    elseif kind == "balance" then
      at = balanced(text, at, item[2], item[3])
      if not at then return end
    elseif kind == "frontier" then
      if item[2][byte(text, at - 1) or 0] or not item[2][byte(text, at) or 0] then return end
    else
      local known = captured(text, captures, item[2])
      if sub(text, at, at + #known - 1) ~= known then return end
      at = at + #known
    end
    number = number + 1
  end
end

-- First and last place of the first match from `at` on, and its captures.
local function seek(text, items, anchored, at)
  for begin = at, anchored and at or #text + 1 do
    local captures = {}
    local after = attempt(text, begin, items, 1, captures)
    if after then
      for number = 1, #captures do
        if not captures[number][2] then fail("unfinished capture") end
      end
      return begin, after - 1, captures
    end
  end
end

local function values(text, first, last, captures, from, whole)
  if #captures == 0 and whole then return sub(text, first, last) end
  if from <= #captures then return captured(text, captures, from), values(text, first, last, captures, from + 1) end
end

local function pattern_of(pattern)
  local anchored = byte(pattern, 1) == CARET
  return items_of(pattern, anchored and 2 or 1), anchored
end

-- Whether C is done soon, by the worst that a pattern of so many quantifiers can do on a text of this length.
local function cheap(text, pattern)
  if type(text) ~= "string" or type(pattern) ~= "string" then return true end -- C knows what to say
  local size = #text
  if size > LONG then spend(size / 16) end
  if not find(pattern, "[%^$*+?.(%[%%-]") then return true end
  local _, open = gsub(pattern, "[*+?-]", "")
  local _, special = gsub(pattern, "%%[%db]", "")
  open = open + special
  if open > 0 and find(pattern, "[*+]%)?$") then open = open - 1 end -- nothing after it can fail
  if byte(pattern, 1) == CARET then open = open - 1 end
  return open <= 0 and size * #pattern <= 64 * CHEAP or (open < 8 and (size + 1) ^ (open + 1) <= CHEAP)
end

-- ------------------------------------------------------------ string
local String = { byte = byte, char = char, len = string.len }

local function start_of(text, at)
  at = tonumber(at) or 1
  if at < 0 then at = #text + at + 1 end
  return min(max(at, 1), #text + 1)
end

function String.find(text, pattern, at, literal)
  if literal or cheap(text, pattern) then return find(text, pattern, at, literal) end
  local items, anchored = pattern_of(pattern)
  local first, last, captures = seek(text, items, anchored, start_of(text, at))
  if first then return first, last, values(text, first, last, captures, 1) end
end

function String.match(text, pattern, at)
  if cheap(text, pattern) then return match(text, pattern, at) end
  local items, anchored = pattern_of(pattern)
  local first, last, captures = seek(text, items, anchored, start_of(text, at))
  if first then return values(text, first, last, captures, 1, true) end
end

function String.gmatch(text, pattern)
  if cheap(text, pattern) then return gmatch(text, pattern) end
  local items, at = items_of(pattern, 1), 1
  return function()
    if at > #text + 1 then return end
    local first, last, captures = seek(text, items, false, at)
    if not first then
      at = #text + 2
      return
    end
    at = last < first and first + 1 or last + 1
    return values(text, first, last, captures, 1, true)
  end
end
String.gfind = String.gmatch

local function replaced(whole, with, text, captures)
  local kind, value = type(with), nil
  if kind == "function" then
    value = with(values(text, 1, 0, captures, 1) or whole, values(text, 1, 0, captures, 2))
  elseif kind == "table" then
    value = with[values(text, 1, 0, captures, 1) or whole]
  else
    return (gsub(with, "%%(.)", function(code)
      if code == "0" or (code == "1" and #captures == 0) then return whole end
      return tonumber(code) and captured(text, captures, tonumber(code)) or code
    end))
  end
  if not value then return whole end
  if type(value) ~= "string" and type(value) ~= "number" then
    fail("invalid replacement value (a " .. type(value) .. ")")
  end
  return value
end

local function slow_gsub(text, pattern, with, most)
  local items, anchored = pattern_of(pattern)
  local pieces, at, done = {}, 1, 0
  while done < most do
    local first, last, captures = seek(text, items, anchored, at)
    if not first then break end
    done = done + 1
    pieces[#pieces + 1] = sub(text, at, first - 1)
    pieces[#pieces + 1] = replaced(sub(text, first, last), with, text, captures)
    at = last + 1
    if last < first then
      pieces[#pieces + 1] = sub(text, first, first)
      at = first + 1
    end
    if anchored or at > #text + 1 then break end
  end
  pieces[#pieces + 1] = sub(text, at)
  return G.table.concat(pieces), done
end

function String.gsub(text, pattern, with, most)
  local kind = type(with)
  if type(text) == "string" and (kind == "string" or kind == "table" or kind == "function") then
    local size = #text
    if kind == "string" then size = (size + 1) * (#with + 1) end
    if not cheap(text, pattern) or (kind == "string" and size > 16 * CHEAP) then
      return slow_gsub(text, pattern, with, tonumber(most) or #text + 1)
    end
    if kind ~= "string" then
      local given, made = with, 0
      with = function(...)
        local value
        if kind == "function" then value = given(...) else value = given[(...)] end
        if type(value) == "string" then
          made = made + #value
          if made > CHEAP then
            grow(made)
            made = 0
          end
        end
        return value
      end
    end
  end
  if most then return gsub(text, pattern, with, most) end
  return gsub(text, pattern, with)
end

function String.rep(text, times)
  if type(text) == "string" and type(times) == "number" then grow(#text * times) end
  return rep(text, times)
end

function String.sub(text, first, last)
  if type(text) == "string" and #text > LONG then spend(#text / 64) end
  if last then return sub(text, first, last) end
  return sub(text, first)
end

for name, made in pairs({ lower = lower, upper = upper, reverse = reverse }) do
  String[name] = function(text)
    if type(text) == "string" and #text > LONG then grow(#text) end
    return made(text)
  end
end

function String.format(...)
  local size = 0
  for at = 1, select("#", ...) do
    local one = select(at, ...)
    if type(one) == "string" then size = size + #one end
  end
  if size > LONG then grow(size * 4) end -- %q may need as much
  return format(...)
end

function String.dump() error("unable to dump given function", 2) end

-- ------------------------------------------------------------ table
local Table = { getn = table.getn, maxn = maxn, foreachi = table.foreachi }

function Table.concat(list, separator, first, last)
  if type(list) == "table" then
    first, last = first or 1, last or #list
    local size = type(separator) == "string" and #separator * max(last - first, 0) or 0
    if type(first) == "number" and type(last) == "number" then
      for at = first, last do
        local one = list[at]
        if type(one) == "string" then size = size + #one end
      end
    end
    if size > LONG then grow(size) end
  end
  return concat(list, separator or "", first, last)
end

function Table.insert(list, ...)
  check_writable(list)
  if select("#", ...) == 2 and type(list) == "table" then
    local behind = #list - (tonumber((...)) or 0)
    if behind > 64 then spend(behind) end
  end
  return insert(list, ...)
end

function Table.remove(list, at)
  check_writable(list)
  if not at then return remove(list) end
  local behind = type(list) == "table" and #list - (tonumber(at) or 0) or 0
  if behind > 64 then spend(behind) end
  return remove(list, at)
end

function Table.sort(list, before)
  check_writable(list)
  if type(list) == "table" and #list > 64 then spend(#list * 20) end
  if before then return sort(list, before) end
  return sort(list)
end

function Table.setn(list) error("'setn' is obsolete", 2) end

function Table.foreach(list, visit)
  for key, value in G.pairs(list) do
    local found = visit(key, value)
    if found ~= nil then return found end
  end
end

-- ------------------------------------------------------------ math
local Math = {}
for name, value in pairs(math) do Math[name] = value end

-- The generator of Redis (drand48), which begins anew with each script.
local high, low = 0, 0x330E -- 24 bits each
local drawn_from = false
local function restart() high, low, drawn_from = 0, 0x330E, false end

local function seed(number)
  number = floor(number) % 4294967296
  high, low = floor(number / 256), number % 256 * 65536 + 0x330E
end

local function draw()
  if not drawn_from then
    drawn_from = true
    core.undo_later(restart)
    seed(tonumber(core.host_call("\0SEED"))) -- from the log, so that it is another one each time
  end
  local product = low * 0xE66D + 11
  local carry = floor(product / 16777216)
  local next_low = product % 16777216
  -- 0x5DEECE66D is 0x5DEEC * 2^16 + 0xE66D
  local upper_part = low * 0x5DEEC -- stands 16 bits higher
  next_low = next_low + upper_part % 256 * 65536
  carry = carry + floor(upper_part / 256) + floor(next_low / 16777216)
  next_low = next_low % 16777216
  local next_high = high * 0xE66D + high % 256 * 65536 * 0x5DEEC % 16777216 + carry
  high, low = next_high % 16777216, next_low
  return high * 128 + floor(low / 131072)
end

function Math.random(first, last)
  local drawn = draw() % 2147483647 / 2147483647
  if not first then return drawn end
  local given = last
  if not last then first, last = 1, first end
  if type(first) ~= "number" or type(last) ~= "number" or first > last then
    error("bad argument #" .. (given and 2 or 1) .. " to 'random' (interval is empty)", 2)
  end
  return floor(drawn * (last - first + 1)) + first
end

function Math.randomseed(number)
  draw() -- so that this is undone, too
  seed(tonumber(number) or 0)
end

G.string, G.table, G.math = protect(String), protect(Table), protect(Math)
getmetatable("").__index = String
getmetatable("").__metatable = protect({ __index = G.string })
