-- A Wireshark dissector for stormy-haystack's UDP protocol (docs/reference/protocol.md).
--
--   tshark -X lua_script:/usr/share/stormy-haystack/haystack.lua -i any -f 'udp port 7400'
--
-- To load it always, copy it to ~/.local/lib/wireshark/plugins. For another port, use "Decode As", or
-- `-d udp.port==7401,haystack`. It verifies no CRC and decrypts nothing, so it needs neither a key nor the handshake.
--
-- Wireshark 4.0 embeds Lua 5.2, which has no bitwise operators, so bits are read by arithmetic.

local DEFAULT_PORT = 7400
local VERSION = 1
local LONG, FIXED, SEALED = 0x80, 0x40, 0x20
local CRC_BYTES, TAG_BYTES = 4, 16
-- The size that every path carries. HELLOs are padded to it, and smaller datagrams never start an offloaded run.
local FULL_BYTES = 1200
local ACK_RANGES_MAX = 32

local HELLO, RESET, VERNEG = 1, 5, 6
local KINDS = { "HELLO", "RETRY", "WELCOME", "CONFIRM", "RESET", "VERNEG", "GOSSIP" }
local CLASSES = { [0] = "membership", "broadcast", "client", "bulk" }
local WHOLE, LAST_FRAGMENT = 0, 2
local PARTS = { [0] = "whole", "fragment", "last fragment" }
local CLOSE_CODES = { [0] = "normal", "protocol violation" }
local ROLES = { [0] = "daemon" }
for rights, letters in ipairs({ "r", "w", "rw", "a", "ra", "wa", "rwa" }) do
  ROLES[0x80 + rights] = "client, " .. letters
end

local haystack = Proto("haystack", "stormy-haystack")

local fields = {
  flags = ProtoField.uint8("haystack.flags", "Flags", base.HEX),
  long = ProtoField.bool("haystack.long", "Long", 8, nil, LONG),
  sealed = ProtoField.bool("haystack.sealed", "Sealed", 8, nil, SEALED),
  immediate_ack = ProtoField.bool("haystack.immediate_ack", "Acknowledge at once", 8, nil, 0x08),
  version = ProtoField.uint8("haystack.version", "Version"),
  kind = ProtoField.uint8("haystack.kind", "Kind", base.DEC, KINDS),
  destination = ProtoField.uint64("haystack.destination", "Destination connection ID", base.HEX),
  source = ProtoField.uint64("haystack.source", "Source connection ID", base.HEX),
  packet_number = ProtoField.uint64("haystack.packet_number", "Packet number"),
  network = ProtoField.bytes("haystack.network", "Network"),
  node = ProtoField.bytes("haystack.node", "Node"),
  boot = ProtoField.uint64("haystack.boot", "Boot"),
  role = ProtoField.uint8("haystack.role", "Role", base.HEX, ROLES),
  process_random = ProtoField.bytes("haystack.process_random", "Process random"),
  counter = ProtoField.uint64("haystack.counter", "Counter"),
  key_id = ProtoField.uint32("haystack.key_id", "Key ID", base.HEX),
  ciphertext = ProtoField.bytes("haystack.ciphertext", "Sealed content"),
  crc = ProtoField.uint32("haystack.crc", "CRC-32 (not verified)", base.HEX),
  tag = ProtoField.bytes("haystack.tag", "Authentication tag"),

  parameter = ProtoField.uint16("haystack.parameter", "Parameter", base.HEX),
  lowest_version = ProtoField.uint8("haystack.lowest_version", "Lowest version"),
  highest_version = ProtoField.uint8("haystack.highest_version", "Highest version"),
  features = ProtoField.uint64("haystack.features", "Features", base.HEX),
  random = ProtoField.bytes("haystack.random", "Random"),
  cookie = ProtoField.bytes("haystack.cookie", "Cookie"),
  reset_token = ProtoField.bytes("haystack.reset_token", "Reset token"),
  session = ProtoField.uint64("haystack.session", "Link session", base.HEX),
  lowest_level = ProtoField.uint32("haystack.lowest_level", "Lowest feature level"),
  highest_level = ProtoField.uint32("haystack.highest_level", "Highest feature level"),

  frame = ProtoField.string("haystack.frame", "Frame"),
  class = ProtoField.uint8("haystack.class", "Class", base.DEC, CLASSES),
  length = ProtoField.uint64("haystack.length", "Length"),
  payload = ProtoField.bytes("haystack.payload", "Payload"),
  ack_largest = ProtoField.uint64("haystack.ack.largest", "Largest packet number"),
  ack_delay = ProtoField.uint64("haystack.ack.delay", "Delay in microseconds"),
  ack_range = ProtoField.string("haystack.ack.range", "Packet numbers"),
  close_code = ProtoField.uint8("haystack.close.code", "Code", base.DEC, CLOSE_CODES),
  credit_bytes = ProtoField.uint64("haystack.credit.bytes", "Bytes"),
  credit_messages = ProtoField.uint64("haystack.credit.messages", "Messages"),
  path_data = ProtoField.bytes("haystack.path.data", "Data"),
  part = ProtoField.uint8("haystack.msg.part", "Part", base.DEC, PARTS),
  sequence = ProtoField.uint32("haystack.msg.sequence", "Sequence"),
  offset = ProtoField.uint64("haystack.msg.offset", "Offset"),
  message_crc = ProtoField.uint32("haystack.msg.crc", "CRC-32 of the message", base.HEX),
}
haystack.fields = fields

local experts = {
  malformed = ProtoExpert.new("haystack.malformed", "Malformed datagram", expert.group.MALFORMED, expert.severity.ERROR),
  version = ProtoExpert.new("haystack.unknown_version", "Unknown version", expert.group.UNDECODED, expert.severity.WARN),
}
haystack.experts = experts

-- The `count` bits of `value` that start at the bit worth `lowest`.
local function bits(value, lowest, count)
  return math.floor(value / lowest) % 2 ^ count
end

local function has(flags, flag)
  return bits(flags, flag, 1) == 1
end

-- Abandons a datagram. The error is a table, to tell it from a bug in this script.
local function reject(reason)
  error({ reason = reason })
end

-- A cursor over the bytes of `tvb` from `at` up to `limit`.
local Reader = {}
Reader.__index = Reader

function Reader.new(tvb, at, limit)
  return setmetatable({ tvb = tvb, at = at, limit = limit }, Reader)
end

function Reader:remaining()
  return self.limit - self.at
end

-- Skips `count` bytes, and returns a reader of them.
function Reader:part(count)
  if count < 0 or count > self:remaining() then
    reject("truncated")
  end
  self.at = self.at + count
  return Reader.new(self.tvb, self.at - count, self.at)
end

function Reader:take(count)
  local start = self:part(count).at
  -- A capture's snapshot length may end before the datagram does.
  if self.at > self.tvb:len() then
    reject("truncated by the capture")
  end
  return self.tvb(start, count)
end

function Reader:peek()
  return Reader.new(self.tvb, self.at, self.limit):take(1):uint()
end

-- The bytes from `start` to the cursor.
function Reader:since(start)
  return self.tvb(start, self.at - start)
end

-- Shows the next `count` bytes as a field, and returns them.
function Reader:show(tree, field, count)
  local range = self:take(count)
  tree:add(field, range)
  return range
end

function Reader:show_rest(tree, field)
  if self:remaining() > 0 then
    self:show(tree, field, self:remaining())
  end
end

-- Returns a UInt64, since a Lua number cannot hold 62 bits.
function Reader:varint()
  local size = math.floor(2 ^ bits(self:peek(), 0x40, 2))
  return self:take(size):uint64():band(UInt64.max():rshift(66 - 8 * size))
end

function Reader:show_varint(tree, field)
  local start = self.at
  local value = self:varint()
  tree:add(field, self:since(start), value)
  return value
end

function Reader:finish()
  if self:remaining() > 0 then
    reject("trailing bytes")
  end
end

-- Each parameter's name, and then its fields with their sizes. A field without a size takes the whole value.
local PARAMETERS = {
  [0x8001] = { name = "versions", { fields.lowest_version, 1 }, { fields.highest_version, 1 } },
  [0x0002] = { name = "features", { fields.features, 8 } },
  [0x8003] = { name = "random", { fields.random, 16 } },
  [0x0004] = { name = "cookie", { fields.cookie } },
  [0x0005] = { name = "reset token", { fields.reset_token, 16 } },
  [0x8006] = { name = "session", { fields.session, 8 } },
  [0x8007] = { name = "message", { fields.payload } },
  [0x0008] = { name = "levels", { fields.lowest_level, 4 }, { fields.highest_level, 4 } },
}

local function dissect_parameter(reader, tree)
  local number = reader:take(2)
  local item = tree:add(fields.parameter, number)
  local value = reader:part(reader:take(2):uint())
  local layout = PARAMETERS[number:uint()]
  if not layout then
    local is_padding = bits(number:uint(), 0x100, 8) == 0x2a
    item:append_text(string.format(" (%s, %d bytes)", is_padding and "padding" or "unknown", value:remaining()))
    return
  end
  item:append_text(" (" .. layout.name .. ")")
  for _, entry in ipairs(layout) do
    local field, size = entry[1], entry[2]
    if size then
      value:show(item, field, size)
    else
      value:show_rest(item, field)
    end
  end
  value:finish()
end

-- The functions below read a frame after its kind, which they get as a range. They may return details for the summary.

local function dissect_padding(reader)
  while reader:remaining() > 0 and reader:peek() == 0 do
    reader:take(1)
  end
end

local function dissect_ack(reader, tree)
  local high = reader:show_varint(tree, fields.ack_largest)
  reader:show_varint(tree, fields.ack_delay)
  local count = reader:take(1):uint()
  if count == 0 or count > ACK_RANGES_MAX then
    reject("an ACK with " .. count .. " ranges")
  end
  local function below(number, distance)
    if number < distance then
      reject("an ACK of a negative packet number")
    end
    return number - distance
  end
  local ranges, low = {}, nil
  for index = 1, count do
    local start = reader.at
    if low then
      high = below(low, reader:varint() + 2)
    end
    low = below(high, reader:varint())
    ranges[index] = low == high and tostring(low) or tostring(low) .. "-" .. tostring(high)
    tree:add(fields.ack_range, reader:since(start), ranges[index])
  end
  return table.concat(ranges, " ")
end

local function dissect_close(reader, tree)
  return CLOSE_CODES[reader:show(tree, fields.close_code, 1):uint()]
end

local function show_class(tree, kind, lowest_bit)
  local class = bits(kind:uint(), lowest_bit, 2)
  tree:add(fields.class, kind, class)
  return CLASSES[class]
end

local function dissect_blocked(_, tree, kind)
  return show_class(tree, kind, 1)
end

local function dissect_credit(reader, tree, kind)
  local class = show_class(tree, kind, 1)
  reader:show_varint(tree, fields.credit_bytes)
  reader:show_varint(tree, fields.credit_messages)
  return class
end

local function dissect_path(reader, tree)
  reader:show(tree, fields.path_data, 8)
end

local function dissect_delimited(reader, tree)
  local length = reader:show_varint(tree, fields.length)
  reader:part(length:tonumber()):show_rest(tree, fields.payload)
end

-- In DGRAM and MSG, the kind's lowest bit says whether a length precedes the payload.
local function dissect_payload(reader, tree, kind)
  if has(kind:uint(), 1) then
    dissect_delimited(reader, tree)
  else
    tree:add(fields.length, UInt64(reader:remaining())):set_generated()
    reader:show_rest(tree, fields.payload)
  end
end

local function dissect_message(reader, tree, kind)
  local class = show_class(tree, kind, 8)
  local part = bits(kind:uint(), 2, 2)
  if not PARTS[part] then
    reject("an unknown part of a message")
  end
  tree:add(fields.part, kind, part)
  local details = string.format("%s #%d", class, reader:show(tree, fields.sequence, 4):uint())
  if part ~= WHOLE then
    details = details .. " at " .. tostring(reader:show_varint(tree, fields.offset))
  end
  if part == LAST_FRAGMENT then
    reader:show(tree, fields.message_crc, 4)
  end
  dissect_payload(reader, tree, kind)
  return details
end

local FRAMES = {}
local function define_frame(first_kind, last_kind, name, dissect)
  for kind = first_kind, last_kind do
    FRAMES[kind] = { name = name, dissect = dissect }
  end
end
define_frame(0x00, 0x00, "PAD", dissect_padding)
define_frame(0x01, 0x01, "PING", function() end)
define_frame(0x02, 0x02, "ACK", dissect_ack)
define_frame(0x04, 0x04, "CLOSE", dissect_close)
define_frame(0x08, 0x0b, "CREDIT", dissect_credit)
define_frame(0x0c, 0x0f, "BLOCKED", dissect_blocked)
define_frame(0x10, 0x10, "PATH_CHALLENGE", dissect_path)
define_frame(0x11, 0x11, "PATH_RESPONSE", dissect_path)
define_frame(0x12, 0x13, "DGRAM", dissect_payload)
define_frame(0x20, 0x3f, "MSG", dissect_message)
define_frame(0x40, 0xff, "EXTENSION", dissect_delimited)

local function dissect_frame(reader, tree, summary)
  local kind = reader:take(1)
  local frame = FRAMES[kind:uint()] or reject(string.format("unknown frame kind 0x%02x", kind:uint()))
  local item = tree:add(fields.frame, kind, frame.name)
  local details = frame.dissect(reader, item, kind)
  item:set_len(reader.at - kind:offset())
  table.insert(summary, details and frame.name .. " " .. details or frame.name)
end

-- Reads what follows a header: frames or parameters, which `dissect_element` reads one at a time, and the trailer.
local function dissect_body(reader, tree, summary, is_sealed, dissect_element)
  local body = reader:part(reader:remaining() - (is_sealed and TAG_BYTES or CRC_BYTES))
  if is_sealed then
    table.insert(summary, "sealed")
    body:show_rest(tree, fields.ciphertext)
  end
  while body:remaining() > 0 do
    dissect_element(body, tree, summary)
  end
  reader:show_rest(tree, is_sealed and fields.tag or fields.crc)
end

local function dissect_short(reader, tree, summary, version, is_sealed)
  -- A short header has no magic, so another version cannot be told from another protocol.
  if version ~= VERSION then
    reject("another protocol or version")
  end
  reader:show(tree, fields.destination, 8)
  table.insert(summary, "Packet " .. tostring(reader:show(tree, fields.packet_number, 8):uint64()))
  dissect_body(reader, tree, summary, is_sealed, dissect_frame)
end

-- Reads a RESET or VERNEG after its destination.
local function dissect_hint(reader, tree, kind, is_sealed)
  if kind == VERNEG then
    reader:show(tree, fields.source, 8)
    reader:show(tree, fields.lowest_version, 1)
    reader:show(tree, fields.highest_version, 1)
  elseif kind ~= RESET then
    reject("version 0 has only RESET and VERNEG")
  end
  if kind == RESET and is_sealed then
    reader:show(tree, fields.reset_token, TAG_BYTES)
  else
    reader:show(tree, fields.crc, CRC_BYTES)
  end
  reader:finish()
end

local function dissect_long(reader, tree, summary, version, is_sealed)
  if reader:take(4):raw() ~= "hays" then
    reject("another protocol")
  end
  local kind = reader:show(tree, fields.kind, 1):uint()
  table.insert(summary, KINDS[kind] or "Kind " .. kind)
  reader:show(tree, fields.destination, 8)
  if version == 0 then
    return dissect_hint(reader, tree, kind, is_sealed)
  end
  reader:show(tree, fields.source, 8)
  if version ~= VERSION then
    table.insert(summary, "version " .. version)
    return tree:add_proto_expert_info(experts.version)
  end
  reader:show(tree, fields.network, 16)
  reader:show(tree, fields.node, 16)
  reader:show(tree, fields.boot, 8)
  reader:show(tree, fields.role, 1)
  reader:show(tree, fields.process_random, 16)
  reader:show(tree, fields.counter, 8)
  reader:show(tree, fields.key_id, 4)
  dissect_body(reader, tree, summary, is_sealed, dissect_parameter)
  return kind
end

local function dissect_datagram(reader, tree, summary)
  local size = reader:remaining()
  local range = reader:take(1)
  local flags = range:uint()
  if not has(flags, FIXED) then
    reject("another protocol")
  end
  local item = tree:add(fields.flags, range)
  for _, flag in ipairs({ fields.long, fields.sealed, fields.immediate_ack }) do
    item:add(flag, range)
  end
  local version = reader:show(tree, fields.version, 1):uint()
  if not has(flags, LONG) then
    dissect_short(reader, tree, summary, version, has(flags, SEALED))
  elseif dissect_long(reader, tree, summary, version, has(flags, SEALED)) == HELLO and size < FULL_BYTES then
    reject("a HELLO below " .. FULL_BYTES .. " bytes")
  end
end

-- The size of the datagrams in a packet. With segmentation offload (GSO or GRO), a capture shows a run of them as one UDP
-- packet, in which all but the last have the same size. The capture omits that size, so look for the second header.
local function segment_size(tvb)
  local size = tvb:reported_len()
  if tvb:len() <= FULL_BYTES then
    return size
  end
  local bytes = tvb:raw(0, tvb:len())
  -- A HELLO or a padded datagram may precede a datagram of any link. Such a header is too unspecific to search elsewhere.
  if bytes:find("^[\x40\x48\x60\x68]\1........\0\0\0\0", FULL_BYTES + 1) then
    return FULL_BYTES
  end
  local long = bytes:find("[\xc0\xe0][\0\1]hays", FULL_BYTES + 1)
  -- The version and the connection ID follow the flags.
  local same_link = bytes:find(bytes:sub(2, 10), FULL_BYTES + 2, true)
  return math.min(long and long - 1 or size, same_link and same_link - 2 or size)
end

function haystack.dissector(tvb, pinfo, root)
  local total, size = tvb:reported_len(), segment_size(tvb)
  local summaries = {}
  for start = 0, tvb:len() - 1, math.max(size, 1) do
    local limit = math.min(start + size, total)
    local tree = root:add(haystack, tvb(start, math.min(limit, tvb:len()) - start))
    local summary = {}
    local is_valid, failure = pcall(dissect_datagram, Reader.new(tvb, start, limit), tree, summary)
    if not is_valid then
      if type(failure) ~= "table" then
        error(failure, 0)
      end
      tree:add_proto_expert_info(experts.malformed, "Malformed datagram: " .. failure.reason)
      table.insert(summary, "[Malformed: " .. failure.reason .. "]")
    end
    table.insert(summaries, table.concat(summary, ", "))
    tree:append_text(", " .. summaries[#summaries])
  end
  pinfo.cols.protocol = "Haystack"
  pinfo.cols.info = table.concat(summaries, "; ")
  return total
end

DissectorTable.get("udp.port"):add(DEFAULT_PORT, haystack)
