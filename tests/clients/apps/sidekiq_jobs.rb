# frozen_string_literal: true

require 'sidekiq'

# Debian's Sidekiq is older than its redis-rb, which would print a warning for every transaction.
Redis.silence_deprecations = true

# Appends its argument to a list.
class Record
  include Sidekiq::Worker

  def perform(value)
    Sidekiq.redis { |redis| redis.rpush('recorded', value) }
  end
end

# Fails on its first attempt.
class Flaky < Record
  # The test retries the job through the API, so the scheduler must not do so first.
  sidekiq_retry_in { 3600 }

  def perform(value)
    raise 'first attempt' if Sidekiq.redis { |redis| redis.incr('attempts') } == 1

    super
  end
end
