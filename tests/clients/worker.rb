# frozen_string_literal: true

# Runs the operations of workers.py with redis-rb. usage: ruby worker.rb standalone|cluster PORT

require 'json'
require 'redis'

mode, port = ARGV
url = "redis://127.0.0.1:#{port}"
redis = mode == 'cluster' ? Redis.new(cluster: [url]) : Redis.new(url: url)

operations = {
  'get' => ->(key) { redis.get(key) },
  'incr' => ->(key) { redis.incr(key) },
  'multi' => ->(key) { redis.multi { |batch| [batch.incr(key), batch.expire(key, 1000)] } },
  'pipeline' => ->(key) { redis.pipelined { |batch| [batch.incr(key), batch.get(key)] } },
  'watch' => ->(key) { redis.watch(key) }
}

$stdout.sync = true
$stdin.each_line do |line|
  operation, key = line.split
  puts JSON.generate(result: operations.fetch(operation).call(key))
rescue Redis::BaseError => e
  puts JSON.generate(error: e.message)
end
